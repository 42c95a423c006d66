"""The first engine: the expected goodput of a strategy, in closed form."""

from __future__ import annotations

import math

from keepstep.tools.cost.formulas import unavailable, wall_per_segment
from keepstep.tools.cost.inputs import Inputs
from keepstep.tools.cost.strategies import Strategy, in_place


def goodput(strategy: Strategy, inputs: Inputs) -> float:
    """The share of the job's time that brings new steps, 0 to 1; idle spares are not in it."""
    if strategy.groups:
        return _dropping(strategy, inputs.mttf_h)
    mttf_h = inputs.mttf_h
    share = in_place(inputs, strategy.spares, strategy.resolved, strategy.restart_h)
    lost_mttf_h = mttf_h / (1 - share) if share < 1 else math.inf
    # What is resolved in place only stretches the time; a failure during a recovery begins it anew.
    stretch = math.exp(min(500.0, share * strategy.recovery_h / mttf_h))
    segment_h = (strategy.interval_h * (1 + strategy.overhead) + strategy.write_h) * stretch
    wall_h = wall_per_segment(segment_h, strategy.restart_h, lost_mttf_h, mttf_h)
    return strategy.interval_h / wall_h


def _dropping(strategy: Strategy, mttf_h: float) -> float:
    """Each group fails by itself and is away until its machine is replaced; all others stand for a moment."""
    away = unavailable(1 / (mttf_h * strategy.groups), strategy.restart_h)
    stalls = (1 - away) * strategy.recovery_h / mttf_h
    return max(0.0, 1 - away) * math.exp(-stalls) / (1 + strategy.overhead)
