"""How a job's mode is chosen, and what a transparent job does where torchrun would end or restart."""

from __future__ import annotations

import pytest

from keepstep.core.actions import EndJob, KillWorker, Log
from keepstep.core.events import (
    AgentJoined,
    FingerprintTaken,
    ModeChosen,
    Progressed,
    ScriptEnded,
    ScriptFailed,
    SelfCheckFailed,
    WorkerFinished,
    WorkerIdle,
)
from keepstep.core.failure_reports import STARTUP
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.launch import BEFORE_INIT
from keepstep.exit_codes import EXIT_USAGE
from tests.unit.core.harness import Job, of
from tests.unit.core.transparent_job import (
    after_controller_restart,
    in_setup,
    kill_rank,
    launched,
    starts,
    training,
    wait_for_ranks,
)


def test_spares_enter_the_sandbox_once_the_ranks_have_a_generation() -> None:
    job = launched()
    job.send(ModeChosen(worker=0, mode="transparent"))
    job.send(WorkerIdle(worker=0, readiness="warm"))
    job.advance_time(3600)
    assert starts(job) == [(0, "rank"), (1, "rank")]
    job.send(WorkerIdle(worker=1, readiness="warm"))
    job.advance_time(0.001)
    assert starts(job)[2:] == [(2, "spare")] and job.generation.ranks == (0, 1)
    assert after_controller_restart(job).machine.snapshot()["protection_mode"] == "transparent"


def test_init_in_an_imported_module_gets_spares_without_hooks() -> None:
    job = launched()
    job.send(ModeChosen(worker=0, mode="model-aware"))
    assert starts(job)[2:] == [(2, "contained")]
    status = job.machine.snapshot()
    assert (status["protection_mode"], status["verification"]) == ("model-aware", None)


def test_ranks_that_start_without_a_rank_get_spares_after_they_choose_the_mode() -> None:
    job = Job(JobMachine(JobConfig(world_size=2, spares=1, expects_init=False, transparent=True)))
    for node in ("a", "b", "c"):
        job.send(AgentJoined(node=node, slots=1))
    for worker in (0, 1):
        job.send(WorkerIdle(worker=worker, readiness=BEFORE_INIT))
    job.send(AgentJoined(node="d", slots=1))
    job.advance_time(60)
    assert starts(job) == [(0, "rank"), (0, "rank")]
    job.send(ModeChosen(worker=0, mode="transparent"))
    job.advance_time(1)
    assert starts(job)[2:] == [(0, "spare")]


def test_ranks_in_different_modes_are_a_usage_error() -> None:
    job = launched()
    job.send(ModeChosen(worker=0, mode="model-aware"))
    [end] = of(EndJob, job.send(ModeChosen(worker=1, mode="transparent")))
    assert end.exit_code == EXIT_USAGE


def test_a_worker_without_hooks_is_reported_once_and_the_job_runs_on() -> None:
    job = launched()
    for worker in (0, 1):
        job.send(SelfCheckFailed(worker=worker, check=STARTUP, reason="unknown Python"))
    job.advance_time(3600)
    assert job.log_text().count("unprotected") == 1 and len(starts(job)) == 2
    assert after_controller_restart(job).machine.snapshot()["protection"]["reason"] == "unknown Python"
    job.die(0, status=0)
    assert of(EndJob, job.die(1, status=0))[0].exit_code == 0


def test_ranks_that_never_train_may_end_at_different_times() -> None:
    job = in_setup()
    job.send(ScriptEnded(worker=1))
    job.die(1, status=0)
    job.advance_time(3600)
    assert of(EndJob, job.die(0, status=0))[0].exit_code == 0
    assert {line.level for line in of(Log, job.past)} == {"info", "debug"}


def test_a_death_after_another_rank_has_ended_gives_its_exit_code() -> None:
    job = in_setup()
    job.die(1, status=0)
    kill_rank(job, 0)
    assert of(EndJob, job.past)[0].exit_code == 137


def test_a_kill_in_the_barrier_at_exit_does_not_fail_the_job() -> None:
    job = training()
    job.send(WorkerFinished(worker=1, step=5, generation=0))
    job.die(0)
    assert of(EndJob, job.die(1, status=0))[0].exit_code == 0


def die_before_any_generation(job: Job) -> None:
    job.send(ModeChosen(worker=0, mode="transparent"))
    job.die(1)


def die_in_setup(job: Job) -> None:
    kill_rank(job, 1)


def die_without_a_snapshot(job: Job) -> None:
    job.send(SelfCheckFailed(worker=1, check="record", reason="main().lock cannot be captured"))
    kill_rank(job, 1)


def raise_an_exception(job: Job) -> None:
    job.send(ScriptFailed(worker=1, summary="ValueError: bad", traceback=""))
    job.die(1, status=1)


FAILURES = [
    (launched, die_before_any_generation, 137),
    (in_setup, die_in_setup, 137),
    (training, die_without_a_snapshot, 137),
    (training, raise_an_exception, 1),
]


@pytest.mark.parametrize("max_restarts", [None, 0])
@pytest.mark.parametrize(("start", "fail", "code"), FAILURES)
def test_a_failure_that_cannot_be_repaired_ends_the_job(start, fail, code, max_restarts) -> None:
    job = start(max_restarts=max_restarts)
    fail(job)
    assert of(EndJob, job.past)[0].exit_code == code


@pytest.mark.parametrize(("start", "fail", "_code"), FAILURES)
def test_max_restarts_restarts_all_ranks_on_their_slots_outside_the_sandbox(start, fail, _code) -> None:
    job = start(max_restarts=1)
    before = len(starts(job))
    fail(job)
    for kill in of(KillWorker, job.past):
        job.die(kill.worker)
    role = "rank" if start is launched else "restart"
    assert starts(job)[before:] == [(0, role), (1, role)]
    wait_for_ranks(job)
    assert job.generation.fresh and job.generation.ranks == (before, before + 1)
    job.send(Progressed(worker=before, generation=job.generation.number, step=1, published=1))
    job.resume_all(1)
    job.advance_time(1)
    assert starts(job)[before + 2 :] == [(2, "spare")] and job.machine.snapshot()["protection"]["on"]


def test_restarted_ranks_are_not_compared_with_their_predecessors() -> None:
    job = training(max_restarts=1)
    job.send(FingerprintTaken(worker=1, rank=1, step=2, shard="all", digest="first start"))
    die_without_a_snapshot(job)
    for kill in of(KillWorker, job.past):
        job.die(kill.worker)
    wait_for_ranks(job)
    job.send(
        FingerprintTaken(
            worker=job.generation.ranks[1], rank=1, step=2, shard="all", digest="from a checkpoint"
        )
    )
    assert job.machine.snapshot()["protection"]["on"]


def test_a_job_with_no_way_to_get_a_worker_ends_at_once() -> None:
    job = training(spares=0, max_restarts=0)
    kill_rank(job, 1)
    assert of(EndJob, job.past)[0].exit_code == 137
