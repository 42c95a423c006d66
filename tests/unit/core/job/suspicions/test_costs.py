"""The estimate of a recovery covers the work that is left, and follows the job's own recoveries."""

from __future__ import annotations

import pytest

from keepstep.core.events import ScriptTimeoutsChanged, StateDescribed, StateReceived, WorkerIdle
from keepstep.core.job.suspicions.costs import recovery_s
from keepstep.core.state.recovery import MeasuredRecovery
from keepstep.core.timeouts import Workload
from tests.unit.core.harness import report_plan, training
from tests.unit.core.job.suspicions.test_early_warm_ups import SLOW_START, finish_warm_ups, restock, slow_job
from tests.unit.core.job.suspicions.test_workers import stop
from tests.unit.core.transparent_job import after_controller_restart, kill_rank, wait_for_ranks
from tests.unit.core.transparent_job import training as transparent_training


def finish_recovery(job, warm_up_s, restore_s):
    job.advance_time(warm_up_s)
    report_plan(job, job.generation.ranks[1], 5)
    job.advance_time(restore_s)
    facts = {"generation": job.generation.number, "transfer_s": 1.0, "bytes": 1, "sources": ()}
    job.send(StateReceived(worker=job.generation.ranks[1], **facts))
    job.advance_time(500)  # the repeated step has an evaluation
    job.resume_all(6)
    restock(job)


@pytest.mark.parametrize(
    ("workload", "ranks", "expected_s"),
    [(SLOW_START, 1, 60), (SLOW_START, 2, 100), (Workload(startup_s=100.0), 1, 100)],
)
@pytest.mark.parametrize("start", [training, transparent_training])
def test_estimate_leaves_out_the_imports_of_idle_spares(start, workload, ranks, expected_s):
    state = start().machine.state
    state.protection.replicas.workload = workload
    assert recovery_s(state, ranks) == expected_s


def test_estimate_includes_the_waits_before_exits_on_gpus():
    job = training()
    job.machine.state.protection.replicas.workload = SLOW_START
    job.send(ScriptTimeoutsChanged(worker=0, timeout_s=600.0, nccl_retries_s=37.0))
    assert recovery_s(job.machine.state, 1) == 62


def test_hot_spare_needs_no_setup():
    job = training()
    job.machine.state.protection.replicas.workload = SLOW_START
    job.send(WorkerIdle(worker=3, readiness="hot"))
    assert recovery_s(job.machine.state, 1) == 0


@pytest.mark.parametrize("warm_up_s", [8, 200])
def test_estimate_follows_a_recovery_also_in_a_later_controller(warm_up_s):
    job = transparent_training(redundancy="off")
    for rank in range(2):
        job.send(StateDescribed(worker=rank, rank=rank, step=2, shard="a", place="a", workload=SLOW_START))
    kill_rank(job, 1)
    finish_recovery(job, warm_up_s, 4)
    later = after_controller_restart(job)
    wait_for_ranks(later)
    for state in (job.machine.state, later.machine.state):
        assert recovery_s(state, 1) == pytest.approx(warm_up_s + 4, abs=0.2)
        assert recovery_s(state, 2) == pytest.approx(40 + warm_up_s + 4, abs=0.2)


def test_early_warm_up_is_not_mistaken_for_a_short_one():
    job = slow_job()
    stop(job, 1, seconds=2)
    finish_warm_ups(job)
    kill_rank(job, 1)
    finish_recovery(job, 0, 4)
    assert recovery_s(job.machine.state, 1) == pytest.approx(60 + 4, abs=0.2)


@pytest.mark.parametrize(
    ("facts", "is_learned"),
    [
        ({"cause": "rehearsal", "restarted_in_place": [0, 1]}, True),
        ({"generations": [1, 2], "restarted_in_place": [0], "evidence": {"early_warm_up": True}}, True),
        ({"generations": [1, 2]}, False),
        ({"evidence": {"restore_failures": [{}]}}, False),
        ({"resolution": "rollback"}, False),
        ({"phases_s": {"transfer": 1.0}}, False),
    ],
)
def test_only_recoveries_with_one_attempt_are_learned(facts, is_learned):
    measured = MeasuredRecovery()
    measured.learn(
        {"resolution": "rebuilt", "generations": [1], "evidence": {}, "phases_s": {"warm_up": 7.0}} | facts
    )
    assert measured.warm_up_s == (7.0 if is_learned else None)
