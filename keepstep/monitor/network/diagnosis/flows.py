"""The measurements of one flow in one window: the input of localisation."""

from __future__ import annotations

from typing import NamedTuple

from keepstep.core.network.findings import Path


class FlowWindow(NamedTuple):
    """One direction of one UDP 5-tuple. A tuple, because a large fleet has 100,000 in every window.

    Both hosts must have taken part in the whole window without dropping probes themselves.

    Attributes:
        path: None if it is unknown or has just changed.
        lost: Probes that did not arrive. Those that arrived damaged are counted in `corrupt` instead.
        idle_trials: Probes whose back-to-back partner arrived without queueing.
        idle_lost: Those of `idle_trials` that were lost or damaged.
        min_ns: The smallest clock-corrected one-way delay, or None without samples or clock estimates.
            `p50_ns` and `p90_ns` are its percentiles.
        bound_ns: The largest possible clock error in these delays.
        kernel_timestamps: False if the delays include the time that a prober waited for a CPU.
    """

    source: str
    target: str
    flow: int
    path: Path | None
    sent: int
    lost: int
    corrupt: int
    idle_trials: int
    idle_lost: int
    min_ns: float | None = None
    p50_ns: float | None = None
    p90_ns: float | None = None
    bound_ns: float = 0
    kernel_timestamps: bool = True
