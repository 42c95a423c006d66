"""The expected goodput of a strategy, in closed form."""

from __future__ import annotations

import math

from keepstep.tools.cost.formulas import unavailable, wall_per_segment
from keepstep.tools.cost.inputs import Inputs
from keepstep.tools.cost.strategies import Strategy, in_place


def goodput(strategy: Strategy, inputs: Inputs) -> float:
    """Return the share of the job's time spent on new steps, from 0 to 1. Idle spares are not included."""
    if strategy.groups:
        return _dropping(strategy, inputs.mttf_h)
    mttf_h = inputs.mttf_h
    share = in_place(inputs, strategy.spares, strategy.resolved, strategy.restart_h)
    lost_mttf_h = mttf_h / (1 - share) if share < 1 else math.inf
    # A failure resolved in place only adds time. A failure during a recovery restarts that recovery.
    stretch = math.exp(min(500.0, share * strategy.recovery_h / mttf_h))
    segment_h = (strategy.interval_h * (1 + strategy.overhead) + strategy.write_h) * stretch
    wall_h = wall_per_segment(segment_h, strategy.restart_h, lost_mttf_h, mttf_h)
    return strategy.interval_h / wall_h


def _dropping(strategy: Strategy, mttf_h: float) -> float:
    """Return the goodput of replica dropping.

    Groups fail independently. A failed group is down until its machine is replaced, and the others pause
    briefly.
    """
    away = unavailable(1 / (mttf_h * strategy.groups), strategy.restart_h)
    stalls = (1 - away) * strategy.recovery_h / mttf_h
    return max(0.0, 1 - away) * math.exp(-stalls) / (1 + strategy.overhead)
