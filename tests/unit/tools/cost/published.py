"""Published figures about failures, and what the formulas make of their inputs. The tests hold the two together.

Where something was not published the docstring says so: docs/cost.md has the table with every source.
"""

from __future__ import annotations

import math

from keepstep.tools.cost.inputs import DAY_H, FailureRate

# A. Kokolis et al., arXiv 2410.21680: one cluster's failures, and the mean time to failure by size of the job.
PER_NODE_DAY = 6.5e-3
MTTF_H = {1_024: 7.9, 16_384: 1.8, 131_072: 14 / 60}
# Llama 3 (arXiv 2407.21783, table 5 and section 3.3.4).
LLAMA_INTERRUPTIONS, LLAMA_DAYS, LLAMA_GPUS = 419, 54, 16_384
# A vendor's benchmark: 64 GPUs, 3,000 steps, a checkpoint every 100, a failure every 2,700 to 4,500 s.
BENCHMARK_STEPS, BENCHMARK_INTERVAL_STEPS, BENCHMARK_GAP_MIN = 3_000, 100, 60.0
BENCHMARK_MIN = {"live migration": 405.0, "checkpoint-restart": 818.0, "replica dropping": 930.0}
VENDOR_RESTART_MIN = 20.0  # the same vendor's calculation of costs at 1,024 GPUs
# What its replica dropping had to carry: Llama 4 Scout on H200s, gradients between the groups over gloo at every step.
BENCHMARK_GPUS, BENCHMARK_NODE_GPUS, H200_BYTES = 64, 8, 141e9
SCOUT_PARAMETERS, GRADIENT_BYTES = 109e9, 4  # TorchTitan reduces in float32
TRAINED_BYTES = 16  # by parameter, in float32: itself, its gradient, AdamW's two moments
# TorchFT's author measured 6.52 all-reduces of 0.4 GB a second (meta-pytorch/torchft, pull request 199: one gloo group).
GLOO_BYTES_S = 6.52 * 0.4e9


def fitted(small_gpus: int = 1_024, large_gpus: int = 16_384, node_gpus: int = 8) -> FailureRate:
    """The failure rate that passes through two published points: a part for each node and one for each job.

    Neither 1/N (29 h at 1,024 GPUs with 6.5 failures in 1,000 node-days; 7.9 h were published) nor a power of N (35 min at
    131,072 GPUs; 14 were published) fits all three. This does, within a seventh. It says nothing of small jobs.
    """
    small, large = small_gpus / node_gpus, large_gpus / node_gpus
    small_day, large_day = DAY_H / MTTF_H[small_gpus], DAY_H / MTTF_H[large_gpus]
    per_node_day = (large_day - small_day) / (large - small)
    return FailureRate(per_node_day=per_node_day, per_job_day=small_day - per_node_day * small)


def time_under_faults(clean: float, lost: float, gap: float) -> float:
    """How long a job takes that needs `clean`, when every `gap` of the clock a failure costs `lost`: clean / (1 - lost/gap)."""
    if lost >= gap:
        raise ValueError(f"a failure every {gap} that costs {lost} leaves no time to train")
    return clean / (1 - lost / gap)


def benchmark_checkpoint_min() -> float:
    """The benchmark's checkpoint-restart, predicted from its schedule, its migrated run and the vendor's own restart time."""
    clean = BENCHMARK_MIN[
        "live migration"
    ]  # the run without failures was not to be had; migration costs next to nothing
    interval = clean / BENCHMARK_STEPS * BENCHMARK_INTERVAL_STEPS
    return time_under_faults(clean, interval / 2 + VENDOR_RESTART_MIN, BENCHMARK_GAP_MIN)


def benchmark_groups() -> int:
    """The most replica groups that the benchmark's GPUs have room for: each holds the whole model and its optimizer."""
    node_bytes = BENCHMARK_NODE_GPUS * H200_BYTES
    nodes_each = math.ceil(SCOUT_PARAMETERS * TRAINED_BYTES / node_bytes)
    return BENCHMARK_GPUS // BENCHMARK_NODE_GPUS // nodes_each


def benchmark_dropping_min(groups: int | None = None, stall_min: float = 1.0) -> float:
    """The benchmark's replica dropping: a step, then its gradients by gloo, and a short stall at each failure.

    `groups`: as many as fit, unless given; how many there were was not to be had. Each GPU exchanges its part of the
    gradients, the larger the more groups share the GPUs. Nothing of it overlaps with the backward pass.
    """
    shard = SCOUT_PARAMETERS * (groups or benchmark_groups()) / BENCHMARK_GPUS
    exchange_min = shard * GRADIENT_BYTES / GLOO_BYTES_S / 60
    clean = BENCHMARK_MIN["live migration"] + BENCHMARK_STEPS * exchange_min
    return time_under_faults(clean, stall_min, BENCHMARK_GAP_MIN)


def first_order_waste(interval: float, restart: float, mttf: float) -> float:
    """The vendors' rule of thumb: each failure loses half an interval and a restart. Source: J. W. Young, "A first order
    approximation to the optimum checkpoint interval", CACM 17 (1974), without the cost of writing."""
    return (interval / 2 + restart) / mttf


def ettr(
    nodes: float, per_node_day: float, write_day: float, restart_day: float, interval_day: float
) -> float:
    """Expected share of time that trains, in days: (1 - N r (restart + interval/2)) / (1 + write/interval).

    Source: A. Kokolis et al., "Revisiting Reliability in Large-Scale Machine Learning Research Clusters"
    (arXiv 2410.21680), the estimate of the effective training time ratio.
    """
    failures = nodes * per_node_day
    return max(0.0, 1 - failures * (restart_day + interval_day / 2)) / (1 + write_day / interval_day)
