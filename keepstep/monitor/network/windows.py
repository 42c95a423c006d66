"""Chooses the length of a window, so that the analysis keeps up with the fleet."""

from __future__ import annotations

import math

DEFAULT_WINDOW_S = 2.0
MAX_WINDOW_S = 60.0
# A host's networks share its probes, and each flow needs several in a window.
WINDOW_PER_NETWORK_S = 1.0
# The exchange may take the first half of a window, and the analysis should fit well into the second.
WINDOW_PER_ANALYSIS = 3
# The analysis time per host and window, as measured by benchmarks/collector.py.
ANALYSIS_PER_HOST_S = 0.002


def choose_window_s(hosts: int, busy_s: float = 0.0, networks: int = 1) -> float:
    """Return the window for a fleet of this size. `busy_s` is the analysis time seen on this machine."""
    needed_s = WINDOW_PER_ANALYSIS * max(hosts * networks * ANALYSIS_PER_HOST_S, busy_s)
    needed_s = max(needed_s, networks * WINDOW_PER_NETWORK_S)
    return min(MAX_WINDOW_S, max(DEFAULT_WINDOW_S, float(math.ceil(needed_s))))
