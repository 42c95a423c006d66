"""A short job of the GPU profile, and the profile's plans. `make soak-gpu` runs the whole."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.cuda.campaign.plan import FORMS, JOBS, LOST_NODE, NVLINK, GpuFault, GpuJobPlan, draw
from tests.cuda.campaign.run import GpuCampaign


def test_plans_follow_the_trace():
    plans = [draw(1, number, 500) for number in range(len(JOBS))]
    assert {(plan.script, plan.parallel) for plan in plans} == set(JOBS)
    causes = Counter(fault.cause for plan in plans for fault in plan.faults)
    assert causes.keys() == FORMS.keys()
    assert causes["GPU"] / causes.total() == pytest.approx(148 / 419, abs=0.02)


@pytest.mark.timeout(900)
def test_lightning_under_hydra_loses_no_step(stub, tmp_path):
    faults = (
        GpuFault("GPU", "broken_gpu", 1, "backward"),
        GpuFault("others", "lost_file_system", 0),
        GpuFault("GPU", NVLINK, 2),
        GpuFault("maintenance", LOST_NODE, 0),
    )
    totals = Counter()
    GpuCampaign(GpuJobPlan("with_lightning", "fsdp", faults), tmp_path / "job", totals, print).run()
    assert totals["no step lost"] == len(faults)
