"""Short jobs of the campaign's stops profile on the stub. `make soak-gpu` runs the whole."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.chaos.campaign.stops.plan import StopPlan
from tests.chaos.campaign.stops.run import StopCampaign

JOBS = (
    StopPlan("ddp", "transparent", ("spin", "stuck kernel"), "cuda"),
    StopPlan("fsdp", "transparent", ("GIL", "validation"), "cuda"),
    StopPlan("ddp", "model-aware", ("validation", "stuck kernel"), "cuda"),
    StopPlan("fsdp", "model-aware", ("sleep", "GIL"), "cuda"),
)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("plan", JOBS, ids=lambda plan: f"{plan.mode}-{plan.parallel}")
def test_stop_saves_the_last_committed_step(stub, tmp_path, plan):
    totals = Counter()
    StopCampaign(plan, tmp_path / "job", totals, print).run()
    assert totals["identical"] == 1 and totals["faults"] == len(plan.holds), totals
