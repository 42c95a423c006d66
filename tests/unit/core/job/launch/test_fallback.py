"""A job that cannot be protected from its start trains as under torchrun."""

from __future__ import annotations

import random

import pytest

from keepstep.core.actions import EndJob, KillWorker, StartWorker
from keepstep.core.events import FailureReported, ModeChosen, SelfCheckFailed, WorkerIdle
from keepstep.core.failure_reports import GROUP_SETUP_FAILED, STARTUP
from keepstep.exit_codes import EXIT_UNPROTECTED
from tests.unit.core.checkpointing_job import CheckpointingJob, stored
from tests.unit.core.harness import of
from tests.unit.core.transparent_job import after_controller_restart, in_setup, launched, training


def unavailable(worker):
    return SelfCheckFailed(worker=worker, check=STARTUP, reason="a new PyTorch")


def killed_and_alive(job):
    workers = job.machine.state.members.workers
    return sorted({kill.worker for kill in of(KillWorker, job.past) if workers[kill.worker].alive})


def let_killed_workers_exit(job):
    for worker in killed_and_alive(job):
        job.die(worker)
    job.advance_time(1)


def unprotected_starts(job):
    return [start for start in of(StartWorker, job.past) if start.bootstrap == "unprotected"]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["transparent", "model-aware"])
def test_all_ranks_end_up_unprotected_in_any_order_of_events(mode):
    """Each rank joins, fails before it joins, or fails afterwards. The controller may restart at any point."""
    for seed in range(200):
        choose = random.Random(seed)
        is_transparent = mode == "transparent"
        job = launched(world_size=3, transparent=is_transparent, expects_init=not is_transparent)
        queues = []
        for worker in range(3):
            joins = [ModeChosen(worker=worker, mode=mode), WorkerIdle(worker=worker, readiness="warm")]
            failures = [[unavailable(worker)], [*joins, unavailable(worker)]]
            queues.append(choose.choice([*failures, joins] if worker else failures))
        some_rank_joins = any(len(queue) > 1 for queue in queues)
        while any(queues) or killed_and_alive(job):
            if choose.random() < 0.1:
                earlier, job = job.past, after_controller_restart(job)
                job.past[:0] = earlier
            if killed_and_alive(job) and choose.random() < 0.5:
                job.die(choose.choice(killed_and_alive(job)))
            elif any(queues):
                job.send(choose.choice([queue for queue in queues if queue]).pop(0))
        job.advance_time(86_400)
        restarted = unprotected_starts(job)
        assert [start.rank for start in restarted] == ([0, 1, 2] if some_rank_joins else []), seed
        assert {start.restart_count for start in restarted} <= {0}
        ranks = [start.worker for start in restarted] or [0, 1, 2]
        assert [worker.number for worker in job.machine.state.members.alive()] == ranks, seed
        assert job.machine.snapshot()["protection"]["reason"] == "a new PyTorch"
        assert job.log_text().count("runs unprotected") == 1, seed
        for worker in ranks:
            job.die(worker, status=0)
        assert [end.exit_code for end in of(EndJob, job.past)] == [0], seed


def test_restarted_controller_kills_the_protected_workers_again():
    job = in_setup()
    job.send(unavailable(1))
    assert killed_and_alive(after_controller_restart(job)) == [0, 1, 2]


def test_failure_after_the_restart_ends_the_job_with_its_exit_code():
    job = in_setup()
    job.send(unavailable(1))
    let_killed_workers_exit(job)
    [end] = of(EndJob, job.die(unprotected_starts(job)[0].worker, status=7))
    assert end.exit_code == 7


@pytest.mark.parametrize(
    ("reason", "restarted"), [(GROUP_SETUP_FAILED, 2), ("allreduce: connection closed", 0)]
)
def test_only_a_failed_group_setup_replaces_the_end_of_the_job(reason, restarted):
    job = in_setup()
    job.send(FailureReported(worker=0, generation=0, reason=reason))
    job.advance_time(60)
    let_killed_workers_exit(job)
    assert len(unprotected_starts(job)) == restarted
    assert bool(of(EndJob, job.past)) == (not restarted)


@pytest.mark.parametrize("start", [in_setup, training])
def test_spare_that_cannot_be_protected_does_not_affect_the_ranks(start):
    job = start()
    job.send(unavailable(2))
    assert job.machine.snapshot()["protection"]["on"] and not killed_and_alive(job)


def test_job_with_a_checkpoint_does_not_start_again_from_step_0():
    job = CheckpointingJob().find(stored(500))
    [end] = of(EndJob, job.send(unavailable(0)))
    assert end.exit_code == EXIT_UNPROTECTED and "step 0" in end.reason
