"""The cost model against independently published figures. keepstep/tools/cost/README.md lists the sources."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keepstep.sim.rates import CAUSES, FAILURES_PER_RANK_DAY
from keepstep.tools.cost.analysis import analyse, goodput
from keepstep.tools.cost.inputs import YEAR_H, FailureRate, Inputs
from keepstep.tools.cost.strategies import strategies

# A. Kokolis et al., arXiv 2410.21680: a cluster's failure rate, and mean time to failure by job size in GPUs.
PER_NODE_DAY = 6.5e-3
MTTF_H = {1_024: 7.9, 16_384: 1.8, 131_072: 14 / 60}

# A vendor's benchmark: 64 GPUs, 3,000 steps, a checkpoint every 100, and a failure every 2,700 to 4,500 s.
# Its time without failures was not published, so the run with live migration stands in for it. The restart
# time is from the same vendor's cost calculation for 1,024 GPUs.
BENCHMARK_STEPS = 3_000
MIGRATION_MIN, CHECKPOINT_RESTART_MIN, REPLICA_DROPPING_MIN = 405.0, 818.0, 930.0
BENCHMARK = Inputs(
    gpus=64,
    gpu_hour=3,
    mttf_h=1.0,
    interval_h=MIGRATION_MIN / 60 * 100 / BENCHMARK_STEPS,
    write_h=0,
    restart_h=20 / 60,
)


def goodput_of(key: str, inputs: Inputs) -> float:
    [strategy] = [one for one in strategies(inputs) if one.key == key]
    return goodput(strategy, inputs)


def test_failure_rate_fitted_to_two_job_sizes_predicts_the_third() -> None:
    """Neither 1/N nor a power law (35 min at 131,072 GPUs) fits all three sizes."""
    small, large = 24 / MTTF_H[1_024], 24 / MTTF_H[16_384]  # failures per day on 128 and 2,048 nodes
    per_node_day = (large - small) / (2_048 - 128)
    rate = FailureRate(per_node_day=per_node_day, per_job_day=small - 128 * per_node_day)
    assert rate.mttf_h(131_072 / 8) == pytest.approx(MTTF_H[131_072], rel=0.15)
    assert rate.per_node_day == pytest.approx(PER_NODE_DAY, rel=0.2)


def test_per_job_failure_rate_adds_to_the_per_node_rate() -> None:
    assert FailureRate(per_node_day=0.01, per_job_day=2).mttf_h(100) == pytest.approx(8)


def test_per_node_rate_alone_matches_only_the_large_job() -> None:
    rate = FailureRate(per_node_day=PER_NODE_DAY)
    assert rate.mttf_h(16_384 / 8) == pytest.approx(MTTF_H[16_384], rel=0.01)
    assert rate.mttf_h(1_024 / 8) > 3 * MTTF_H[1_024]


def test_307_thousand_dollars_a_month_at_1024_gpus() -> None:
    """The vendor's figure uses Young's first-order estimate, which slightly overstates the waste."""
    first_order_waste = (1.5 / 2 + 20 / 60) / 7.9  # half an interval and a restart per failure
    assert first_order_waste * 1_024 * 3 * YEAR_H / 12 == pytest.approx(307_000, rel=0.01)
    inputs = Inputs(gpus=1_024, gpu_hour=3, mttf_h=7.9, interval_h=1.5, restart_h=20 / 60, write_h=0)
    assert 1 - goodput_of("checkpoint", inputs) == pytest.approx(first_order_waste, rel=0.07)


def test_more_than_6_million_dollars_a_year_at_2048_gpus() -> None:
    inputs = Inputs(gpus=2_048, gpu_hour=3, mttf_h=FailureRate(per_node_day=PER_NODE_DAY).mttf_h(256))
    current = analyse(inputs, failures=100).row("checkpoint")
    assert current is not None and current.money == pytest.approx(6.5e6, rel=0.02)


def test_llama_3_interruptions_and_effective_training_time() -> None:
    """arXiv 2407.21783, table 5 and section 3.3.4: 419 interruptions in 54 days on 16,384 GPUs."""
    assert sum(count for _, _, count in CAUSES) == 419
    mttf_h = 24 / (FAILURES_PER_RANK_DAY * 16_384)
    assert mttf_h == pytest.approx(54 * 24 / 419)
    # The checkpoint interval and restart time were not published. With 10 minutes each, the model gives the
    # published "more than 90%"; with a 20-minute restart it does not.
    fast = Inputs(gpus=16_384, gpu_hour=3, mttf_h=mttf_h, interval_h=1 / 6, write_h=3 / 3600, restart_h=1 / 6)
    assert goodput_of("checkpoint", fast) > 0.9
    assert goodput_of("checkpoint", replace(fast, restart_h=1 / 3)) < 0.9


def test_model_underestimates_vendor_checkpoint_restart_time_by_20_to_25_percent() -> None:
    """The model assumes Poisson failures, while the benchmark injects them at nearly even intervals."""
    predicted_min = MIGRATION_MIN / goodput_of("checkpoint", BENCHMARK)
    assert 0.75 < predicted_min / CHECKPOINT_RESTART_MIN < 0.80


def test_model_predicts_vendor_replica_dropping_time_within_15_percent() -> None:
    """The benchmark trains Llama 4 Scout on H200s and exchanges gradients between groups over gloo.

    The number of groups was not published. At 16 bytes per parameter (float32 weights, gradients and AdamW
    moments) a group needs two nodes of 8 x 141 GB, so at most four fit. The exchange is assumed not to
    overlap with the backward pass, and each failure to stall the other groups for a minute.
    """
    group_gpus = 16
    gradient_bytes = 109e9 * 4 / group_gpus  # per GPU; TorchTitan reduces in float32
    gloo_bytes_per_s = 6.52 * 0.4e9  # measured in meta-pytorch/torchft, pull request 199
    step_s = MIGRATION_MIN * 60 / BENCHMARK_STEPS
    inputs = replace(
        BENCHMARK,
        group_gpus=group_gpus,
        drop_h=1 / 60,
        drop_overhead=gradient_bytes / gloo_bytes_per_s / step_s,
    )
    assert MIGRATION_MIN / goodput_of("drop", inputs) == pytest.approx(REPLICA_DROPPING_MIN, rel=0.15)
    # The exchange, not the failures, accounts for most of the slowdown.
    assert MIGRATION_MIN / goodput_of("drop", replace(inputs, drop_overhead=0)) < REPLICA_DROPPING_MIN / 2


def test_goodput_matches_the_published_effective_training_time_ratio() -> None:
    """Kokolis et al. estimate it as (1 - failure rate * (restart + interval / 2)) / (1 + write / interval)."""
    inputs = Inputs(gpus=2_048, gpu_hour=3, mttf_h=24 / (256 * PER_NODE_DAY), interval_h=1.0, write_h=1 / 60)
    ettr = (1 - 256 * PER_NODE_DAY / 24 * (0.25 + 1.0 / 2)) / (1 + 1 / 60)
    assert goodput_of("checkpoint", inputs) == pytest.approx(ettr, rel=0.005)
