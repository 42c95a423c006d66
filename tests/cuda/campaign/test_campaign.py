"""A short job of the GPU profile, and the profile's plans. `make soak-gpu` runs the whole."""

from __future__ import annotations

from collections import Counter

import pytest

from keepstep.core.repeated_step import StepComparison, summarize_comparisons
from tests.cuda.campaign.plan import (
    FORMS,
    JOBS,
    KILL_IN_TRANSFER,
    LOST_NODE,
    NVLINK,
    GpuFault,
    GpuJobPlan,
    draw,
)
from tests.cuda.campaign.run import GpuCampaign, count_comparisons, unsafe_exits
from tests.cuda.stub.peer_faults import PeerFault

pytestmark = pytest.mark.needs_stub  # the campaign injects its faults through the stub


def test_plans_follow_the_trace():
    plans = [draw(1, number, 500) for number in range(len(JOBS))]
    assert {(plan.script, plan.parallel) for plan in plans} == set(JOBS)
    causes = Counter(fault.cause for plan in plans for fault in plan.faults)
    assert causes.keys() == FORMS.keys()
    assert causes["GPU"] / causes.total() == pytest.approx(148 / 419, abs=0.02)


def incident_with(*results: StepComparison) -> dict:
    return {
        "cause": "hardware",
        "comparison": summarize_comparisons(dict(enumerate(results)), trusts_first=False),
    }


def test_recoveries_are_counted_by_what_they_compared():
    batches = StepComparison(batches_differ=False)
    losses = StepComparison(loss_difference=0.0)
    incidents = [
        incident_with(),
        incident_with(batches),
        incident_with(batches, losses),
        {"cause": "migration"},
    ]
    expected = {f"recoveries that compared {kind}": 1 for kind in ("nothing", "only batches", "losses")}
    assert count_comparisons(incidents) == {"recoveries": 3, **expected}


@pytest.mark.parametrize("difference", [1e-7, 1.0])
def test_any_difference_of_a_repeated_step_fails_the_job(difference):
    with pytest.raises(AssertionError, match="a false difference"):
        count_comparisons([incident_with(StepComparison(loss_difference=difference))])


def test_only_the_signal_of_an_injected_death_may_fault_peers():
    injected, *others = (
        PeerFault(cause, pid, "n0", frozenset({0, 1}))
        for cause, pid in (("signal", 7), ("signal", 8), ("exit", 7), ("abort", 7))
    )
    assert unsafe_exits([injected, *others], killed={7}) == others


@pytest.mark.timeout(900)
@pytest.mark.parametrize("parallel", ["ddp", "hsdp"])
def test_kills_in_transfers_lose_no_step(stub, tmp_path, parallel):
    faults = (
        GpuFault("software", KILL_IN_TRANSFER, 1, "backward"),
        GpuFault("software", KILL_IN_TRANSFER, 2),
    )
    totals = Counter()
    GpuCampaign(GpuJobPlan("own_loop", parallel, faults), tmp_path / "job", totals, print).run()
    assert totals["no step lost"] == totals["faults of peers"] == len(faults)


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
    assert totals["recoveries that compared nothing"] < totals["recoveries"] == len(faults)
