"""When every rank sends a report, the controller's work and its ledger must grow linearly with the job."""

from __future__ import annotations

import json

import pytest

from keepstep.core.actions import Persist
from keepstep.core.events import RecoveryAssumed, SelfCheckFailed, SelfCheckPassed, WorkerExited, WorkerIdle
from keepstep.core.launch import BEFORE_INIT
from keepstep.exit_codes import EXIT_RESTART_IN_PLACE
from tests.support.work import lines_run
from tests.unit.core.harness import Job, of
from tests.unit.core.transparent_job import after_controller_restart, kill_rank, training


def send_at_once(job: Job, events) -> None:
    for event in list(events):
        job.send(event, after_s=0.0)
    job.advance_time(0.5)


def restarting(ranks: int) -> Job:
    job = training(world_size=ranks)
    kill_rank(job, 0)
    send_at_once(job, (WorkerExited(worker=rank, status=EXIT_RESTART_IN_PLACE) for rank in range(1, ranks)))
    return job


def start_successors(job: Job) -> None:
    starting = job.machine.state.members.starting()
    send_at_once(job, (WorkerIdle(worker=worker.number, readiness=BEFORE_INIT) for worker in starting))
    assert job.generation.number == 2


def test_ledger_of_a_restart_of_all_ranks_grows_linearly() -> None:
    def ledger_bytes(ranks: int) -> int:
        job = restarting(ranks)
        start_successors(job)
        for worker in job.generation.ranks:
            job.send(RecoveryAssumed(worker=worker, generation=2, constant=("table",), unverified=""))
        assert job.persisted("incident_phase")[-1]["assumed_constant"] == ["table"]
        return sum(len(json.dumps(entry.body)) for entry in of(Persist, job.past))

    assert ledger_bytes(160) < 4.2 * ledger_bytes(40)


def test_survivors_that_exit_one_by_one_share_generations() -> None:
    job = training(world_size=200)
    kill_rank(job, 0)
    for rank in range(1, 41):
        job.send(WorkerExited(worker=rank, status=EXIT_RESTART_IN_PLACE), after_s=0.0)
        job.advance_time(0.02)
        for worker in list(job.machine.state.members.starting()):
            job.send(WorkerIdle(worker=worker.number, readiness=BEFORE_INIT), after_s=0.0)
    assert job.generation.number <= 6


def test_next_controller_knows_all_ranks_that_restart() -> None:
    job = after_controller_restart(restarting(40))
    assert job.machine.state.incident.restarted_in_place == list(range(1, 40))


@pytest.mark.slow
def test_wait_for_successors_grows_linearly() -> None:
    def work(ranks: int) -> int:
        job = restarting(ranks)
        return lines_run(lambda: start_successors(job))

    assert work(320) < 5 * work(80)


def test_checks_that_pass_on_all_ranks_take_linear_work() -> None:
    def work(ranks: int) -> int:
        job = training(world_size=ranks)
        send_at_once(
            job, (SelfCheckFailed(worker=rank, check="record", reason="full") for rank in range(ranks))
        )
        passed = [SelfCheckPassed(worker=rank, check="record") for rank in range(ranks)]
        lines = lines_run(lambda: send_at_once(job, passed))
        assert "protection is on again" in job.log_text()
        return lines

    assert work(160) < 5 * work(40)
