"""The formulas, one function each, with their source. Times in hours, or in any one unit.

Failures are taken to come at random and independently (a Poisson process): whatever does not fit that, the
simulation has to say (`simulation.py`).
"""

from __future__ import annotations

import math


def young_interval(write: float, mttf: float) -> float:
    """The interval that wastes least, to first order: sqrt(2 write mttf). Source: Young, CACM 17 (1974)."""
    return math.sqrt(2 * write * mttf)


def daly_interval(write: float, mttf: float) -> float:
    """The same to higher order. Source: J. T. Daly, "A higher order estimate of the optimum checkpoint interval for restart
    dumps", FGCS 22 (2006), equation 37."""
    if write >= 2 * mttf:
        return mttf
    part = write / (2 * mttf)
    return math.sqrt(2 * write * mttf) * (1 + math.sqrt(part) / 3 + part / 9) - write


def wall_per_segment(segment: float, restart: float, lost_mttf: float, mttf: float) -> float:
    """Expected time until `segment` has gone by without a failure that loses it.

    `lost_mttf`: between failures that lose the segment and cost a restart; `mttf`: between failures of any kind, each of
    which begins a restart anew. With both equal this is Daly's complete model, mttf e^(restart/mttf) (e^(segment/mttf) - 1)
    (Daly 2006, section 3).
    """
    if math.isinf(lost_mttf):
        return segment
    if segment / lost_mttf > 500 or restart / mttf > 500:
        return math.inf  # never, for all that matters
    return (lost_mttf + mttf * math.expm1(restart / mttf)) * math.expm1(segment / lost_mttf)


def erlang_b(servers: int, load: float) -> float:
    """The share of failures that find no spare: `servers` spares, `load` = failures in one replacement lead time.

    A spare that was used comes back after the lead time, whatever its distribution; a failure that finds none waits for
    no spare but goes another way. Source: A. K. Erlang (1917), the loss formula, by its usual recursion.
    """
    blocked = 1.0
    for number in range(1, servers + 1):
        blocked = load * blocked / (number + load * blocked)
    return blocked


def unavailable(rate: float, back: float) -> float:
    """The share of time that something is away which fails at `rate` and is back after `back`: the alternating renewal
    process. Source: R. E. Barlow and F. Proschan, "Mathematical Theory of Reliability" (1965), chapter 3."""
    return rate * back / (1 + rate * back)
