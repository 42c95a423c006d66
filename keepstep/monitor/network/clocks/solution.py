"""Combines the pairs of one window into an offset, a drift and error bounds for each host."""

from __future__ import annotations

import math

import numpy as np

from keepstep.core.network.clocks import ClockEstimate
from keepstep.monitor.network.clocks.fit import MAX_SLOPE, Floats, PairFits
from keepstep.monitor.network.clocks.queueing import TIMESTAMP_NOISE_NS, PairOffsets
from keepstep.monitor.network.clocks.solver import Graph


def solve_clocks(graph: Graph, root: int, fits: PairFits, offsets: PairOffsets) -> dict[int, ClockEstimate]:
    """Return the estimates of the hosts that are connected to `root`, all for the middle of its window."""
    # Ratios of rates multiply along a path, so their logarithms are differences.
    rates = graph.solve(root, _log_rate(offsets.lines.slope), offsets.error_ns)
    rate_bounds = graph.bounds(root, rates, _log_rate(fits.min_slope), _log_rate(fits.max_slope))
    slope = np.expm1(graph.differences(rates))

    # The unknowns are small corrections to integer readings, which keeps nanoseconds exact.
    readings_ns = _simultaneous_readings(graph, root, fits, offsets, slope)
    elapsed, shift = np.zeros(len(slope)), np.zeros(len(slope))
    for pair, (first, second) in enumerate(zip(graph.first.tolist(), graph.second.tolist(), strict=True)):
        if first in readings_ns:
            elapsed[pair] = readings_ns[first] - fits.centre_ns[pair]
            shift[pair] = fits.base_ns[pair] - (readings_ns[second] - readings_ns[first])
    corrections = graph.solve(root, offsets.lines.value + shift + slope * elapsed, offsets.error_ns)
    travel = np.array([fits.min_slope * elapsed, fits.max_slope * elapsed])
    allowance = offsets.bend_ns + TIMESTAMP_NOISE_NS
    bounds = graph.bounds(
        root,
        corrections,
        fits.lower.value + shift + travel.min(axis=0) - allowance,
        fits.upper.value + shift + travel.max(axis=0) + allowance,
    )
    return {
        host: ClockEstimate(
            readings_ns[root],
            reading_ns - readings_ns[root] + round(corrections[host]),
            math.expm1(rates[host]) * 1e9,
            math.ceil(bounds[host]),
            math.exp(rates[host]) * math.expm1(rate_bounds[host]) * 1e9,
        )
        for host, reading_ns in readings_ns.items()
    }


def _log_rate(slope: Floats) -> Floats:
    return np.log1p(np.clip(slope, -MAX_SLOPE, MAX_SLOPE))


def _simultaneous_readings(
    graph: Graph, root: int, fits: PairFits, offsets: PairOffsets, slope: Floats
) -> dict[int, int]:
    """Return roughly what each connected host's clock showed in the middle of the window of `root`."""

    def offset_ns(pair: int) -> int:
        return fits.base_ns[pair] + round(offsets.lines.value[pair])

    centres_ns = [fits.centre_ns[pair] for pair in np.flatnonzero(graph.first == root)]
    centres_ns += [
        fits.centre_ns[pair] + offset_ns(pair) for pair in np.flatnonzero(graph.second == root).tolist()
    ]
    readings_ns = {root: sorted(centres_ns)[len(centres_ns) // 2]}
    for host, pair in graph.tree(root, offsets.error_ns):
        first_ns = fits.centre_ns[pair]
        second_ns = first_ns + offset_ns(pair)
        if host == graph.second[pair]:
            elapsed_ns = readings_ns[int(graph.first[pair])] - first_ns
            readings_ns[host] = second_ns + round(elapsed_ns * (1 + slope[pair]))
        else:
            elapsed_ns = readings_ns[int(graph.second[pair])] - second_ns
            readings_ns[host] = first_ns + round(elapsed_ns / (1 + slope[pair]))
    return readings_ns
