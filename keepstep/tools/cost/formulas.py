"""The formulas of the cost model, with their sources. Times can be in any one unit.

Failures are assumed to be a Poisson process. `simulation.py` covers deviations from that assumption.
"""

from __future__ import annotations

import math


def young_interval(write: float, mttf: float) -> float:
    """Return the first-order optimal checkpoint interval. Source: Young, CACM 17 (1974)."""
    return math.sqrt(2 * write * mttf)


def daly_interval(write: float, mttf: float) -> float:
    """Return the higher-order optimal checkpoint interval.

    Source: J. T. Daly, "A higher order estimate of the optimum checkpoint interval for restart dumps", FGCS
    22 (2006), equation 37.
    """
    if write >= 2 * mttf:
        return mttf
    part = write / (2 * mttf)
    return math.sqrt(2 * write * mttf) * (1 + math.sqrt(part) / 3 + part / 9) - write


def wall_per_segment(segment: float, restart: float, lost_mttf: float, mttf: float) -> float:
    """Return the expected wall time to complete `segment` without a failure that loses it.

    `lost_mttf` is the mean time between failures that lose the segment and cause a restart. `mttf` is the
    mean time between all failures, any of which interrupts a restart. If they are equal, this is Daly's
    complete model, mttf e^(restart/mttf) (e^(segment/mttf) - 1) (Daly 2006, section 3).
    """
    if math.isinf(lost_mttf):
        return segment
    if segment / lost_mttf > 500 or restart / mttf > 500:
        return math.inf  # effectively never
    return (lost_mttf + mttf * math.expm1(restart / mttf)) * math.expm1(segment / lost_mttf)


def erlang_b(servers: int, load: float) -> float:
    """Return the share of failures that find no spare, given `servers` spares and `load` failures per lead
    time.

    A used spare returns after the replacement lead time, whose distribution does not matter. A failure that
    finds no spare does not wait for one. Source: A. K. Erlang (1917), the loss formula, by its usual
    recursion.
    """
    blocked = 1.0
    for number in range(1, servers + 1):
        blocked = load * blocked / (number + load * blocked)
    return blocked


def unavailable(rate: float, back: float) -> float:
    """Return the unavailability of a unit that fails at `rate` and returns after `back`.

    This is an alternating renewal process. Source: R. E. Barlow and F. Proschan, "Mathematical Theory of
    Reliability" (1965), chapter 3.
    """
    return rate * back / (1 + rate * back)
