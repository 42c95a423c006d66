"""The job size from which an overhead pays, under the assumptions of docs/guides/cost-estimates.md."""

from __future__ import annotations

from bisect import bisect
from dataclasses import replace

from keepstep.tools.cost.analysis import best_spares, break_even_overhead
from keepstep.tools.cost.failure_rates import DEFAULT_PER_1000_NODE_DAYS
from keepstep.tools.cost.inputs import MINUTE_H, FailureRate, Inputs
from keepstep.tools.cost.strategies import Strategy, strategies

NODE_GPUS = 8
MAX_GPUS = 16_384  # the largest job whose failures have been published
SIZES = range(NODE_GPUS, MAX_GPUS + 1, NODE_GPUS)


def cluster(gpus: int, *, is_local: bool = False) -> tuple[Inputs, Strategy]:
    """Return the inputs of `keepstep cost --gpus N --recovery 5min`, and checkpoints at Daly's interval."""
    mttf_h = FailureRate(per_node_day=DEFAULT_PER_1000_NODE_DAYS / 1000).mttf_h(gpus / NODE_GPUS)
    inputs = Inputs(gpus=gpus, gpu_hour=3, mttf_h=mttf_h, recovery_h=5 * MINUTE_H, local_mirrors=is_local)
    inputs = replace(inputs, lead_time_h=inputs.restart_h)
    inputs = replace(inputs, spares=best_spares(inputs, NODE_GPUS).count)
    [daly] = [strategy for strategy in strategies(inputs) if strategy.key == "daly"]
    return inputs, daly


def break_even(gpus: int, *, is_local: bool) -> float:
    inputs, daly = cluster(gpus, is_local=is_local)
    return break_even_overhead(daly, inputs) or 0.0


def smallest_paying_gpus(overhead: float, *, is_local: bool = False) -> int | None:
    """Return the smallest of `SIZES` at which Keepstep costs less than those checkpoints, or None."""
    place = bisect(SIZES, overhead, key=lambda gpus: break_even(gpus, is_local=is_local))
    return SIZES[place] if place < len(SIZES) else None
