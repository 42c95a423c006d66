"""Model-aware jobs resume with another world size, exactly as plain PyTorch does when it is resized by hand."""

from pathlib import Path

import pytest

from keepstep.ledger.checkpoints import list_checkpoints
from tests.integration import jobs
from tests.integration.resized_jobs import SCRIPT, by_hand, reported, samples

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

NO_REPLACEMENT = ("--max-restarts", "0", "--spare-timeout", "1s")


def run(folder: Path, arguments: tuple[str, ...], until: int, *flags: str, **options) -> jobs.FinishedJob:
    script, saving = (
        (SCRIPT, *arguments, "--until", str(until)),
        ("--checkpoint-dir", str(folder.parent / "saved")),
    )
    job = jobs.run_job(
        folder, script, options=(*saving, *flags), env=jobs.OTHER_ARGUMENTS, timeout_s=300, **options
    )
    assert (job.status != 0) == (flags == NO_REPLACEMENT), job.output + job.worker_log()
    assert "not bit-exact" not in job.worker_log()
    return job


@pytest.mark.parametrize(
    "arguments",
    [("ddp", "zero", "fsdp", "hsdp", "--global-batch", "10"), ("ddp", "hsdp", "--symmetric")],
    ids=["mirror", "replica"],
)
def test_four_ranks_go_to_three_and_back_within_an_epoch(tmp_path, arguments):
    """Survivors save the lost rank for the first resize, and the new rank fails after the second."""
    first = run(tmp_path / "0", arguments, 18, *NO_REPLACEMENT, ranks=4, faults=["rank=1,step=5,at=backward"])
    second = run(tmp_path / "1", arguments, 9, "--checkpoint-every", "3steps", ranks=3)
    grown, shrunk = (entry.step for entry in list_checkpoints(tmp_path / "saved"))
    third = run(tmp_path / "2", arguments, 18, ranks=4, spares=1, faults=["rank=3,step=12,at=forward"])
    [incident] = third.ledger("incident_closed")
    assert (shrunk, incident["steps_lost"], incident["bit_exact"]) == (5, 0, True), incident

    phases = [(4, shrunk), (3, grown), (4, 18)]
    found = reported([job.reports for job in (first, second, third)], phases)
    assert found == by_hand(tmp_path / "plain", arguments, phases)
    keeps_batch = "--global-batch" in arguments
    assert set(samples(found)[: 156 if keeps_batch else 156 + 3]) == set(range(156))
    assert ("the global batch changes from 12 to 9 samples" in second.output) != keeps_batch
    assert "the per-rank state of 1 removed rank is dropped: own" in second.output
    assert "starts with the script's initial value of own" in third.output


def test_survivor_saves_the_last_update_of_a_zero_optimizer_that_steps_second(tmp_path):
    run(tmp_path / "0", ("ddp", "zero"), 12, *NO_REPLACEMENT, ranks=2, faults=["rank=1,step=7,at=block_end"])
    assert [entry.step for entry in list_checkpoints(tmp_path / "saved")] == [8]


def test_schedules_end_with_the_last_epoch_after_shrinking_and_growing(tmp_path):
    saving = ("--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "7steps")
    for number, (ranks, until) in enumerate([(2, 8), (1, 22), (2, 100)]):
        script = (str(Path(SCRIPT).with_name("epoch_schedules.py")), str(until))
        job = jobs.run_job(
            tmp_path / str(number),
            script,
            options=saving,
            env=jobs.OTHER_ARGUMENTS,
            ranks=ranks,
            timeout_s=300,
        )
        assert job.status == 0, job.output + job.worker_log()
    assert "positions 30 30 of 30, linear rate 0.0\n" in job.output, job.output
