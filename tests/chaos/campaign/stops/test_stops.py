"""Short jobs of the campaign's stops profile. `make soak` runs the whole."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.chaos.campaign.stops.plan import StopPlan
from tests.chaos.campaign.stops.run import StopCampaign

JOBS = (
    StopPlan("ddp", "transparent", ("sleep", "validation without collectives", "recovery"), has_handler=True),
    StopPlan("fsdp", "transparent", ("validation", "stopped", "GIL on all ranks")),
    StopPlan("ddp", "model-aware", ("sleep on all ranks", "validation without collectives", "GIL")),
    StopPlan("fsdp", "model-aware", ("spin", "stopped", "recovery"), has_handler=True),
)


@pytest.mark.chaos
@pytest.mark.usefixtures("prefork")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("plan", JOBS, ids=lambda plan: f"{plan.mode}-{plan.parallel}")
def test_stop_saves_the_last_committed_step(plan, tmp_path):
    totals = Counter()
    StopCampaign(plan, tmp_path / "job", totals, print).run()
    assert totals["identical"] == 1 and totals["faults"] == len(plan.holds), totals
