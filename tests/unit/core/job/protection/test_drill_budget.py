"""Drills stay within their share of long simulated jobs, whatever their sizes and outcomes."""

from __future__ import annotations

import random
from typing import NamedTuple

import pytest

from keepstep.core.actions import StartDrill
from keepstep.core.drill_budget import DrillScope, RecordingVolume, plan_drill
from keepstep.core.events import DrillStallCharged
from tests.unit.core.harness import Job, of
from tests.unit.core.job.protection.test_verification import verification, with_spare_nodes
from tests.unit.core.transparent_job import (
    after_controller_restart,
    finish_drill,
    pass_census,
    training,
    wait_for_ranks,
)

GB = 10**9
DAY_S = 86_400
ROOM_BYTES = 840 * GB
OUTCOMES = {DrillScope.STEPS: "passed", DrillScope.RESTORE: "restored", DrillScope.WARM_UP: "warmed_up"}


class Model(NamedTuple):
    state_gb: int
    results_gb: int
    distinct_gb: int
    scope: DrillScope

    def recording(self) -> RecordingVolume:
        return RecordingVolume(
            collectives=800,
            checksum_bytes=self.results_gb * GB,
            kept_bytes=self.distinct_gb * GB,
            is_on_gpu=True,
        )


MODELS = {
    "1B, replicated": Model(12, 8, 8, DrillScope.STEPS),
    "7B, replicated": Model(84, 56, 56, DrillScope.WARM_UP),
    "8B on 8 GPUs": Model(30, 250, 32, DrillScope.RESTORE),
    "8B on 128 GPUs": Model(2, 250, 32, DrillScope.STEPS),
    "120B on 256 GPUs": Model(14, 960, 480, DrillScope.RESTORE),
}


@pytest.mark.parametrize("name", MODELS)
def test_the_scope_follows_from_the_sizes(name: str) -> None:
    model = MODELS[name]
    plan = plan_drill(model.state_gb * GB, model.recording(), ROOM_BYTES)
    assert plan.scope is model.scope
    assert (plan.reason is None) == (plan.scope is DrillScope.STEPS)


def test_a_recording_that_would_not_fit_in_memory_is_left_out() -> None:
    plan = plan_drill(GB, MODELS["1B, replicated"].recording(), GB)
    assert plan.scope is DrillScope.RESTORE and "host memory" in plan.reason


def await_drill(job: Job) -> StartDrill:
    """Advance to the next drill, which the budget may delay but not prevent."""
    deadline_s = job.now_s + 1.5 * DAY_S + 1000 * job.machine.state.verification.budget.spent_s
    while job.machine.state.verification.running is None:
        job.advance_time(max(0.0, job.machine.next_deadline_s(job.now_s) - job.now_s) + 0.001)
        wait_for_ranks(job)
        assert job.now_s < deadline_s
    return of(StartDrill, job.past)[-1]


@pytest.mark.parametrize(
    "seed", [*range(10), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(10, 100))]
)
def test_all_drills_of_a_long_job_take_at_most_their_share(seed: int) -> None:
    generator = random.Random(seed)
    model = list(MODELS.values())[seed % len(MODELS)]
    kinds = generator.choice([1, 3, 8])
    failure_rate = generator.choice([0.0, 0.3, 1.0])
    slowdown = generator.choice([0.5, 1, 20])  # relative to the prediction
    job = with_spare_nodes([("other", f"stage {rank % kinds}", "", f"cuda:{rank}") for rank in range(8)])
    stalls_s = dict.fromkeys(job.generation.ranks, 0.0)
    while job.now_s < 10 * DAY_S:
        drill = await_drill(job)
        worker = job.generation.ranks[drill.rank]
        scope = plan_drill(model.state_gb * GB, model.recording(), ROOM_BYTES).scope
        stall_s = 0.01
        if not drill.caches_only and scope is not DrillScope.WARM_UP:
            job.send(DrillStallCharged(worker=worker, total_s=stalls_s[worker] + 30))
            recording_s = model.recording().stall_s if scope is DrillScope.STEPS else 0.0
            stall_s = min(30, slowdown * (model.state_gb / 2 + recording_s))
        stalls_s[worker] += stall_s
        assert sum(stalls_s.values()) <= max(120, 0.002 * job.now_s)
        job.advance_time(stall_s)
        for _ in range(generator.choice([1, 2])):  # it may be resent
            job.send(DrillStallCharged(worker=worker, total_s=stalls_s[worker]))
        if generator.random() >= failure_rate:
            finish_drill(job, "cached" if drill.caches_only else OUTCOMES[scope])
        elif outcome := generator.choice(["skipped", "crashed", "unrestorable", None]):
            finish_drill(job, outcome, "why")
        else:  # it never answers
            job.advance_time(drill.timeout_s - stall_s + 0.001)
    if not failure_rate:
        assert not verification(job)["drill_pending_ranks"]
        assert verification(job)["verified"] == (model.scope is DrillScope.STEPS)
        assert all(len(ranks) == 8 for ranks in job.machine.state.verification.cached.values())


def test_the_budget_outlives_the_controller_and_its_clock() -> None:
    old = training()
    pass_census(old)
    old.advance_time(1000)
    old.send(DrillStallCharged(worker=0, total_s=100.0))
    old.now_s += 100 * DAY_S
    job = after_controller_restart(old)
    wait_for_ranks(job)
    assert not of(StartDrill, job.past + job.advance_time(63_990))
    assert of(StartDrill, job.advance_time(20))
