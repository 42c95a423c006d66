"""Short jobs of the campaign's profile of hangs on the stub. `make soak-gpu` runs a random one."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.chaos.campaign.hangs.plan import IN_REPLACEMENT, IN_SURVIVOR, ONCE, RECURS, Hang, HangPlan
from tests.chaos.campaign.hangs.run import HangCampaign

JOBS = (
    HangPlan("ddp", (Hang(IN_REPLACEMENT, "spin", "forward", 1), Hang(RECURS, "spin", "update", 0)), "cuda"),
    HangPlan(
        "fsdp",
        (
            Hang(ONCE, "spin", "loader", 1),
            Hang(IN_SURVIVOR, "sleep", "validation", 0),
            Hang(RECURS, "spin", "forward", 1),
        ),
        "cuda",
    ),
)


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("plan", JOBS, ids=str)
def test_hung_rank_is_replaced_once(stub, tmp_path, plan):
    totals = Counter()
    HangCampaign(plan, tmp_path / "job", totals, print).run()
    assert totals["identical"] == 1 and totals["faults"] == len(plan.hangs), totals


@pytest.mark.timeout(600)
def test_hang_before_the_first_collective_of_a_recovery_ends_the_job(stub, tmp_path):
    totals = Counter()
    plan = HangPlan("fsdp", (Hang(RECURS, "sleep", "loader", 1),), "cuda")
    HangCampaign(plan, tmp_path / "job", totals, print).run()
    assert totals["identical"] == totals["faults"] == 1, totals


@pytest.mark.timeout(600)
@pytest.mark.parametrize("pattern", [IN_REPLACEMENT, RECURS])
def test_hang_before_the_first_all_reduce_of_a_recovery_is_timed(stub, tmp_path, pattern):
    """The all-gathers have created the communicator, and the peer blocks while NCCL connects the all-reduce."""
    totals = Counter()
    plan = HangPlan("fsdp", (Hang(pattern, "sleep", "validation", 1),), "cuda")
    HangCampaign(plan, tmp_path / "job", totals, print).run()
    assert totals["identical"] == totals["faults"] == 1, totals
