"""Survivors that restart in place, and replacements that cannot restore their rank."""

from __future__ import annotations

import signal

import pytest

from keepstep.client.views.incident import format_incident
from keepstep.core.actions import EndJob, KillWorker
from keepstep.core.events import (
    RecoveryPlanned,
    RestoreFailed,
    ScriptFailed,
    SelfCheckFailed,
    StateReceived,
    WorkerSuspected,
)
from keepstep.core.failure_reports import NODE_FILES
from keepstep.core.job.protection.self_checks import protection
from keepstep.core.state.incident import announced_after_s, incident_from_body
from keepstep.exit_codes import (
    EXIT_RECOVERY_FAILED,
    EXIT_RESTART_IN_PLACE,
    EXIT_SANDBOX_REMOVED,
    EXIT_WARMUP_FAILED,
)
from keepstep.ledger.incidents import IncidentIndex, labeled_phases
from keepstep.ledger.status import live_status
from tests.unit.core.harness import Job, of
from tests.unit.core.transparent_job import (
    after_controller_restart,
    kill_rank,
    replace_killed,
    starts,
    training,
    wait_for_ranks,
)


def exit_to_restart(job: Job, rank: int) -> None:
    job.die(job.generation.ranks[rank], status=EXIT_RESTART_IN_PLACE)
    job.advance_time(0.1)


@pytest.mark.parametrize("survivor_first", [False, True])
def test_one_failure_in_a_shard_group_takes_one_spare(survivor_first: bool) -> None:
    job = training(world_size=4, spares=2, max_restarts=0)
    for react in (exit_to_restart, kill_rank) if survivor_first else (kill_rank, exit_to_restart):
        react(job, 0 if react is exit_to_restart else 1)
    wait_for_ranks(job)
    assert starts(job)[6:] == [(0, "spare")] and job.generation.ranks == (6, 4, 2, 3)
    job.resume_all(6)
    [incident] = job.persisted("incident_closed")
    assert (incident["cause"], incident["resolution"]) == ("death", "rebuilt")
    assert [victim["rank"] for victim in incident["victims"]] == [1] and incident["restarted_in_place"] == [0]
    status = job.machine.snapshot()
    assert status["restarts"] == 0 and [spare["worker"] for spare in status["spares"]] == [5]


def test_spares_whose_sandbox_is_removed_cost_neither_attempts_nor_restarts() -> None:
    job = training(max_restarts=0)
    kill_rank(job, 1)
    for _ in range(4):
        job.die(job.generation.ranks[1], status=EXIT_SANDBOX_REMOVED)
        wait_for_ranks(job)
    job.resume_all(6)
    [incident] = job.persisted("incident_closed")
    assert incident["resolution"] == "rebuilt"


def test_node_without_its_directories_is_unprotected_but_still_recovered() -> None:
    job = training()
    job.send(SelfCheckFailed(worker=1, check=NODE_FILES, reason="no directory"))
    assert not protection(job.machine.state).on
    kill_rank(job, 1)
    job.resume_all(6)
    [incident] = job.persisted("incident_closed")
    assert incident["resolution"] == "rebuilt"


def test_timeline_names_the_warm_up_of_all_generations() -> None:
    job = training(world_size=4)
    kill_rank(job, 1)
    job.advance_time(2.0)
    exit_to_restart(job, 0)
    wait_for_ranks(job)
    stored = job.persisted("incident_phase")[-1]
    assert incident_from_body(stored).phases_s() == pytest.approx(stored["phases_s"])
    job.advance_time(9.0)
    plan = {"generation": 2, "target": 5, "course": "keep", "reason": "", "vote_s": 0.0}
    for worker, connect_s in zip(job.generation.ranks, (1.0, 3.0, 9.0, 9.0), strict=True):
        job.send(RecoveryPlanned(worker=worker, connect_s=connect_s, **plan))
    job.send(
        StateReceived(worker=job.generation.ranks[0], generation=2, transfer_s=3.0, bytes=1, sources=()), 5.0
    )
    job.advance_time(4.0)
    job.resume_all(6)
    [incident] = job.persisted("incident_closed")
    shown = [(name, round(seconds)) for name, seconds in labeled_phases(incident) if round(seconds)]
    assert shown == [("warm-up", 10), ("connect", 1), ("restore", 2), ("transfer", 3), ("repeated step", 4)]
    assert sum(incident["phases_s"].values()) == pytest.approx(incident["total_s"])
    assert round(announced_after_s(incident)) == 2


def test_timeline_of_an_older_ledger_shows_its_connect_phase_as_the_warm_up() -> None:
    phases = dict(labeled_phases({"phases_s": {"connect": 3.0}, "evidence": {"warm_up": True}}))
    assert (
        list(phases) == ["detect", "decide", "warm-up", "vote", "transfer", "resume"]
        and phases["warm-up"] == 3.0
    )


def test_a_successor_in_place_is_not_counted_as_the_worker_for_a_lost_rank() -> None:
    job = training(world_size=4, spares=0)
    job.die(0, status=EXIT_RESTART_IN_PLACE)
    kill_rank(job, 1)
    wait_for_ranks(job)
    assert starts(job)[4:] == [(0, "spare"), (1, "spare")] and job.generation.ranks == (4, 5, 2, 3)
    assert job.machine.snapshot()["restarts"] == 1


def test_a_restart_in_place_outlives_the_controller() -> None:
    old = training(world_size=4, spares=2)
    kill_rank(old, 1)
    exit_to_restart(old, 0)
    job = after_controller_restart(old, exited={0: EXIT_RESTART_IN_PLACE})
    wait_for_ranks(job)
    job.advance_time(0.1)
    assert not starts(job) and job.generation.ranks == (6, 4, 2, 3)
    assert len(job.machine.snapshot()["incident"]["victims"]) == 1


def test_a_spare_is_used_if_the_successor_dies() -> None:
    job = training(world_size=4, spares=2)
    kill_rank(job, 1)
    exit_to_restart(job, 0)
    job.die(6)
    assert job.generation.ranks == (5, 4, 2, 3)


def test_restarts_in_place_without_progress_end_the_job() -> None:
    job = training(world_size=4, same_map_limit=2)
    kill_rank(job, 1)
    for _ in range(3):
        exit_to_restart(job, 0)
        wait_for_ranks(job)
        if not of(EndJob, job.past):
            job.send(received(job, 0))
    assert "restarted 2 times" in of(EndJob, job.past)[0].reason


def received(job: Job, rank: int) -> StateReceived:
    worker, number = job.generation.ranks[rank], job.generation.number
    return StateReceived(worker=worker, generation=number, transfer_s=0.0, bytes=1, sources=())


def test_a_rank_that_cannot_be_restored_ends_the_job_with_the_code_of_a_failed_recovery() -> None:
    job = training()
    kill_rank(job, 1)
    [end] = of(EndJob, job.send(RestoreFailed(worker=2, rank=1, reason="it has no snapshot")))
    assert end.exit_code == EXIT_RECOVERY_FAILED and "it has no snapshot" in end.reason
    assert len(job.persisted("incident_closed")[0]["victims"]) == 1


def test_a_rank_that_cannot_be_restored_restarts_all_ranks_if_that_is_allowed() -> None:
    job = training(max_restarts=1)
    kill_rank(job, 1)
    job.send(RestoreFailed(worker=2, rank=1, reason="it has no snapshot"))
    for worker in (0, 2):
        job.die(worker)
    wait_for_ranks(job)
    job.resume_all(1)
    [incident] = job.persisted("incident_closed")
    assert job.generation.fresh and (incident["resolution"], incident["steps_lost"]) == ("rollback", 5)


@pytest.mark.parametrize("status", [0, 1, EXIT_WARMUP_FAILED])
def test_a_warm_up_is_tried_three_times(status: int) -> None:
    job = training()
    kill_rank(job, 1)
    for _ in range(3):
        assert not of(EndJob, job.past)
        job.send(ScriptFailed(worker=job.generation.ranks[1], summary="OSError", traceback=""))
        job.die(job.generation.ranks[1], status=status)
        wait_for_ranks(job)
    [end] = of(EndJob, job.past)
    assert end.exit_code == EXIT_RECOVERY_FAILED and "during its warm-up" in end.reason


@pytest.mark.parametrize("number", [signal.SIGSEGV, signal.SIGKILL, signal.SIGBUS])
@pytest.mark.parametrize("restored", [False, True])
def test_crashes_of_replacements_alone_are_not_blamed_on_the_script(number: int, restored: bool) -> None:
    job = training()
    job.die(job.generation.ranks[1], status=-signal.SIGTERM)
    for _ in range(3):
        job.advance_time(0.1)
        wait_for_ranks(job)
        if restored:
            job.send(received(job, 1))
        job.die(job.generation.ranks[1], status=-number)
    job.advance_time(0.1)
    [end] = of(EndJob, job.past)
    assert number.name in end.reason and ".stderr" in end.reason and "likely cause" not in end.reason


@pytest.mark.parametrize(("process_state", "blamed"), [("S", True), ("D", False)])
def test_a_hang_that_repeats_is_blamed_on_the_script(process_state: str, blamed: bool) -> None:
    job = training()
    for attempt in range(3):
        assert not of(EndJob, job.past)
        worker = job.generation.ranks[1]
        job.send(
            WorkerSuspected(worker=worker, reason=f"idle for {attempt} s", evidence={"state": process_state})
        )
        job.die(worker)
        job.advance_time(0.1)
        wait_for_ranks(job)
        if not of(EndJob, job.past):
            job.send(received(job, 1))
    assert ["the script is the likely cause" in end.reason for end in of(EndJob, job.past)] == [True] * blamed


def test_a_failed_recovery_of_a_protected_job_is_neither_exact_nor_called_unprotected() -> None:
    job = training()
    job.machine.state.verification.drills_passed = 1
    kill_rank(job, 1)
    job.send(RestoreFailed(worker=2, rank=1, reason="it has no snapshot"))
    [incident] = job.persisted("incident_closed")
    assert incident["bit_exact"] is False and "unverified" not in incident
    shown = format_incident({**incident, "state": "closed"})
    assert (
        "not recovered: the recovery failed (" in shown
        and "exact" not in shown
        and "because     worker 2 cannot restore" in shown
    )
    assert "warm-up" in shown and "; the recovery failed: worker 2" in of(EndJob, job.past)[0].reason


def test_ranks_are_not_shown_as_training_during_a_recovery() -> None:
    job = training()

    def activities() -> list[str]:
        status = live_status(job.machine.snapshot(), IncidentIndex(), mode="run", started_s=0.0)
        return [row["activity"] for row in status["workers"] if row["rank"] is not None]

    assert activities() == ["training", "training"]
    kill_rank(job, 1)
    assert activities() == ["waiting", "restoring"]


def test_job_keeps_its_step_while_no_rank_has_state() -> None:
    job = training()
    kill_rank(job, 1)
    snapshot = job.machine.snapshot() | {"published": 5}
    snapshot["ranks"] = [rank | {"step": 0} for rank in snapshot["ranks"]]
    assert live_status(snapshot, IncidentIndex(), mode="run", started_s=0.0)["step"] == 5


def test_an_error_after_the_state_has_arrived_is_the_scripts() -> None:
    job = training()
    kill_rank(job, 1)
    job.send(received(job, 1))
    job.send(ScriptFailed(worker=2, summary="ValueError", traceback=""))
    assert of(EndJob, job.die(2, status=1))[0].exit_code == 1


def test_workers_that_keep_dying_before_they_need_a_rank_end_the_job_without_a_wait() -> None:
    job = training(spares=0)
    kill_rank(job, 1)
    for worker in (2, 3, 4):
        job.die(worker, status=1)
    assert "died while starting" in of(EndJob, job.past)[0].reason


def test_survivors_are_not_hung_while_a_replacement_catches_up() -> None:
    job = training()
    kill_rank(job, 1)
    replace_killed(job)  # one without its state would be given up itself
    idle = WorkerSuspected(worker=0, reason="no activity", evidence={"state": "S"})
    job.advance_time(1800)
    assert not of(KillWorker, job.send(idle))
    job.advance_time(1801)
    assert of(KillWorker, job.send(idle))
