"""A short job of the campaign's healthy profile on the stub. `make soak-healthy` runs the whole."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.chaos.campaign.healthy.plan import UNTIL_REPLACED, Disturbance, HealthyJobPlan
from tests.chaos.campaign.healthy.run import HealthyCampaign


@pytest.mark.timeout(900)
@pytest.mark.parametrize("parallel", ["ddp", "fsdp"])
def test_epochs_go_on_after_a_drill_and_a_recovery(stub, tmp_path, parallel):
    pause = Disturbance(UNTIL_REPLACED, rank=1)
    plan = HealthyJobPlan("one node", parallel, spares=1, device="cuda", disturbances=(pause,))
    totals = Counter()
    HealthyCampaign(plan, tmp_path / "job", totals, print).run()
    assert totals["identical"] == 1 and totals["needless recoveries"] == 0, totals
