"""What the controller does when workers find that the script's inputs have changed."""

from __future__ import annotations

from keepstep.core.actions import StartDrill
from keepstep.core.events import InputsCompared
from keepstep.core.job.protection.inputs import MAX_ANNOUNCED
from tests.unit.core.harness import of
from tests.unit.core.job.protection.test_verification import closed_incident, verified
from tests.unit.core.transparent_job import finish_drill, kill_rank

CHANGED = ("the file tokens.bin has changed",)


def verification(job):
    return job.machine.snapshot()["verification"]


def test_status_names_a_change_until_no_worker_finds_it():
    job = verified()
    for worker in (0, 1):
        job.send(InputsCompared(worker=worker, differences=CHANGED))
    for worker in (0, 1):
        assert CHANGED[0] in verification(job)["reason"]
        job.send(InputsCompared(worker=worker))
    assert verification(job)["verified"]
    assert sum(note.get("check") == "inputs" for note in job.persisted("note")) == 1


def test_finding_of_a_lost_rank_moves_from_the_status_to_its_incident():
    job = verified()
    job.send(InputsCompared(worker=1, differences=CHANGED))
    kill_rank(job, 1)
    incident = closed_incident(job)
    assert not incident["bit_exact"] and CHANGED[0] in incident["unverified"]
    assert verification(job)["verified"]


def test_first_rotation_of_the_start_checkpoint_starts_a_drill():
    job = verified()
    assert of(StartDrill, job.send(InputsCompared(worker=0, has_newer_checkpoint=True)))
    assert verification(job)["verified"]


def test_later_rotations_start_no_drill():
    job = verified()
    job.send(InputsCompared(worker=0, has_newer_checkpoint=True))
    finish_drill(job, "passed")
    due_s = job.machine.state.verification.next_drill_s
    assert not of(StartDrill, job.send(InputsCompared(worker=1, has_newer_checkpoint=True)))
    assert job.machine.state.verification.next_drill_s == due_s


def test_warnings_are_limited_until_the_inputs_are_restored():
    job = verified()
    differences = tuple(f"shard {number} has changed" for number in range(MAX_ANNOUNCED + 1))
    for episode in (1, 2):
        job.send(InputsCompared(worker=0, differences=differences))
        job.send(InputsCompared(worker=0))
        assert job.log_text().count("has changed. Training continues") == episode * MAX_ANNOUNCED
        assert job.log_text().count("inputs are again as") == episode


def test_finding_of_a_lost_or_unknown_worker_is_ignored():
    job = verified()
    kill_rank(job, 1)
    for worker in (1, 99):
        job.send(InputsCompared(worker=worker, differences=CHANGED))
    assert CHANGED[0] not in job.log_text()
