"""What others published comes out of our formulas, from their own inputs; what does not is said to."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keepstep.sim.rates import CAUSES, FAILURES_PER_RANK_DAY
from keepstep.tools.cost.analysis import analyse
from keepstep.tools.cost.closed_form import goodput
from keepstep.tools.cost.inputs import YEAR_H, FailureRate, Inputs
from keepstep.tools.cost.strategies import strategies
from tests.unit.tools.cost import published
from tests.unit.tools.cost.published import ettr, first_order_waste


def test_one_failure_model_gives_the_published_mttf_at_every_size() -> None:
    model = published.fitted()
    assert model.mttf_h(1_024 / 8) == pytest.approx(7.9)
    assert model.mttf_h(16_384 / 8) == pytest.approx(1.8)
    assert model.mttf_h(131_072 / 8) == pytest.approx(14 / 60, rel=0.15)  # it was not fitted to this one
    assert model.per_node_day == pytest.approx(published.PER_NODE_DAY, rel=0.2)


def test_the_published_mttf_does_not_fall_with_the_number_of_nodes() -> None:
    by_nodes = FailureRate(per_node_day=published.PER_NODE_DAY)
    assert by_nodes.mttf_h(16_384 / 8) == pytest.approx(1.8, rel=0.01)
    assert by_nodes.mttf_h(1_024 / 8) > 3 * published.MTTF_H[1_024]


def test_307_thousand_dollars_a_month_at_1024_gpus() -> None:
    waste = first_order_waste(interval=1.5, restart=20 / 60, mttf=7.9)
    assert waste * 1_024 * 3 * YEAR_H / 12 == pytest.approx(307_000, rel=0.01)
    inputs = Inputs(gpus=1_024, gpu_hour=3, mttf_h=7.9, interval_h=1.5, restart_h=20 / 60, write_h=0)
    exact = 1 - goodput(strategies(inputs)[0], inputs)
    assert exact == pytest.approx(waste, rel=0.07)  # the rule of thumb is a little too dark


def test_more_than_6_million_dollars_a_year_at_2048_gpus() -> None:
    inputs = Inputs(gpus=2_048, gpu_hour=3, mttf_h=FailureRate(per_node_day=6.5e-3).mttf_h(256))
    today = analyse(inputs, failures=100).row("checkpoint")
    assert today is not None and today.money == pytest.approx(6.5e6, rel=0.02)


def test_llama_3s_interruptions_their_causes_and_its_effective_time() -> None:
    assert sum(count for _, _, count in CAUSES) == published.LLAMA_INTERRUPTIONS
    mttf_h = 24 / (FAILURES_PER_RANK_DAY * published.LLAMA_GPUS)
    assert mttf_h == pytest.approx(published.LLAMA_DAYS * 24 / 419)
    # Its checkpoints' interval and restart time were not published. These give more than 90% ...
    quick = Inputs(
        gpus=16_384, gpu_hour=3, mttf_h=mttf_h, interval_h=1 / 6, write_h=3 / 3600, restart_h=1 / 6
    )
    assert goodput(strategies(quick)[0], quick) > 0.9
    # ... and a restart of 20 minutes no longer does, however little is lost besides.
    slow = replace(quick, restart_h=1 / 3)
    assert goodput(strategies(slow)[0], slow) < 0.9


def test_the_vendors_64_gpu_benchmark_of_checkpoint_restart_within_15_percent() -> None:
    assert published.benchmark_checkpoint_min() == pytest.approx(818, rel=0.15)


def test_the_vendors_64_gpu_benchmark_of_replica_dropping_within_15_percent() -> None:
    assert published.benchmark_groups() == 4
    assert published.benchmark_dropping_min() == pytest.approx(930, rel=0.15)
    # What docs/cost.md says of it: with half the groups it would not do, and failures alone explain nothing.
    assert published.benchmark_dropping_min(groups=2) == pytest.approx(677, abs=1)
    assert published.time_under_faults(405, 1, 60) == pytest.approx(412, abs=1)
    with pytest.raises(ValueError, match="no time to train"):
        published.time_under_faults(400, 60, 60)


def test_the_expected_share_of_time_of_the_meta_paper_agrees_with_the_exact_one() -> None:
    inputs = Inputs(gpus=2_048, gpu_hour=3, mttf_h=24 / (256 * 6.5e-3), interval_h=1.0, write_h=1 / 60)
    told = ettr(256, 6.5e-3, write_day=1 / 1440, restart_day=0.25 / 24, interval_day=1 / 24)
    assert told == pytest.approx(goodput(strategies(inputs)[0], inputs), rel=0.005)
