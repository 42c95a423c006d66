"""Random faults in real DDP and HSDP jobs: a few in `make test-chaos`, many in `make soak`."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from tests.chaos.plan import BURST_STEPS, LAST_STEPS, PLACES, XIDS, draw
from tests.chaos.soak import INJECTIONS_PER_JOB, soak, summary

pytestmark = pytest.mark.usefixtures("prefork")

SHORT_SEED = 5
REPLICA_STRIDE = 2  # ranks r and r + 2 of the HSDP job hold the same shard


def chosen_seed(default: int) -> int:
    """Return KEEPSTEP_SOAK_SEED if it is set, to repeat a run."""
    return int(os.environ.get("KEEPSTEP_SOAK_SEED", default))


@pytest.mark.chaos
@pytest.mark.timeout(900)
def test_a_few_random_kills_lose_no_steps(tmp_path: Path) -> None:
    """One DDP and one HSDP job, with two injections each."""
    seed = chosen_seed(SHORT_SEED)
    print(f"seed {seed}")
    count = soak(tmp_path, seed, 4, injections_per_job=2)
    print(summary(seed, count))
    assert count.kills >= 4 and count.jobs >= 2


@pytest.mark.soak
@pytest.mark.timeout(7200)
def test_many_random_kills_lose_no_steps(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """`make soak`: KEEPSTEP_SOAK_KILLS kills with a new seed each time, and live output."""
    seed = chosen_seed(random.SystemRandom().randrange(1_000_000))
    kills = int(os.environ.get("KEEPSTEP_SOAK_KILLS", "50"))
    with capfd.disabled():
        print(
            f"\nseed {seed}: repeat with KEEPSTEP_SOAK_SEED={seed} make soak SOAK_KILLS={kills}", flush=True
        )
        count = soak(tmp_path, seed, kills, log=lambda text: print(text, flush=True))
        print(summary(seed, count), flush=True)
    assert count.kills >= kills


def test_plan_depends_only_on_seed_and_job_number() -> None:
    assert draw(5, 3, INJECTIONS_PER_JOB) == draw(5, 3, INJECTIONS_PER_JOB)
    assert draw(5, 3, INJECTIONS_PER_JOB) != draw(6, 3, INJECTIONS_PER_JOB)


def test_plans_cover_every_fault_point_and_never_kill_both_replicas() -> None:
    plans = [draw(seed, number, INJECTIONS_PER_JOB) for seed in range(40) for number in range(4)]
    faults = [fault for plan in plans for injection in plan.injections for fault in injection.faults]
    assert {fault.at for fault in faults} == {*PLACES, "vote", "transfer_source", "transfer_target"}
    assert {plan.parallel for plan in plans} == {"ddp", "hsdp"}
    assert {injection.signal for plan in plans for injection in plan.injections} == {"", "KILL", "STOP"}
    assert any(injection.at_spare for plan in plans for injection in plan.injections)
    assert {
        injection.notice.xid
        for plan in plans
        for injection in plan.injections
        if injection.notice is not None
    } == {0, *XIDS}
    for plan in plans:
        assert plan.steps == BURST_STEPS * (len(plan.injections) + 1) + LAST_STEPS
        for burst, injection in enumerate(plan.injections, 1):
            assert burst * BURST_STEPS < injection.step < (burst + 1) * BURST_STEPS - 1
            assert all(fault.step == injection.step for fault in injection.faults)
            ranks = {fault.rank for fault in injection.faults}
            if plan.parallel == "hsdp" and len(ranks) == 2:
                first, second = ranks
                assert abs(first - second) != REPLICA_STRIDE
