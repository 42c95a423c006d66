"""A simulated fleet whose clocks are known exactly, and the reports that its probers would send."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from keepstep.core.network.clocks import ClockEstimate
from keepstep.monitor.network.messages import Inbound, ProberEndpoint, Report
from keepstep.monitor.network.roster import choose_peers

EPOCH_NS = 1_800_000_000 * 10**9
WINDOW_NS = 2 * 10**9
PATH_DELAY_NS = 5_000
JITTER_NS = 1_000

# (source, target, true send times since EPOCH_NS) -> added delay in nanoseconds
Queue = Callable[[str, str, np.ndarray], np.ndarray | float]


@dataclass
class Clock:
    """A clock with a constant drift, a sinusoidal wander, and a slew that starts at `slew_from_ns`."""

    offset_ns: int
    drift_ppm: float
    wander_ns: float = 0.0
    phase: float = 0.0
    slew_ppm: float = 0.0
    slew_from_ns: int = 0

    def read(self, true_ns):
        """Return the readings at true times, which count from EPOCH_NS."""
        true_ns = np.asarray(true_ns, dtype=np.int64)
        error = (self.drift_ppm * true_ns + self.slew_ppm * np.maximum(true_ns - self.slew_from_ns, 0)) / 1e6
        error = error + self.wander_ns * np.sin(2 * np.pi * true_ns / 60e9 + self.phase)
        return EPOCH_NS + self.offset_ns + true_ns + np.rint(error).astype(np.int64)

    def true_time(self, reading_ns: int) -> int:
        true_ns = 0
        while abs(ahead_ns := reading_ns - int(self.read(true_ns))) > 1:
            true_ns += ahead_ns
        return true_ns


def lower_hull(points: Iterable[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    hull: list[tuple[int, int]] = []
    for x, y in points:
        while len(hull) > 1:
            (x0, y0), (x1, y1) = hull[-2:]
            if (x1 - x0) * (y - y0) > (y1 - y0) * (x - x0):
                break
            hull.pop()
        hull.append((x, y))
    return tuple(hull)


class Fleet:
    """Hosts h0, h1, ... with errors of up to ±`offset_ns` and ±30 ppm, on the real probe mesh.

    Attributes:
        probes: Probes per direction and window.
        queue: Adds to the symmetric path delay and its exponential jitter.
    """

    def __init__(self, size: int, seed: int, *, offset_ns=5_000_000, wander_ns=0.0, probes=60) -> None:
        self.random = np.random.default_rng(seed)
        self.clocks = {
            f"h{number}": Clock(
                int(self.random.integers(-offset_ns, offset_ns)),
                self.random.uniform(-30, 30),
                self.random.uniform(0, wander_ns),
                self.random.uniform(0, 2 * np.pi),
            )
            for number in range(size)
        }
        self.incarnations = dict.fromkeys(self.clocks, 1)
        self.steps = dict.fromkeys(self.clocks, 0)
        self.probes = probes
        self.queue: Queue = lambda source, target, times: 0.0
        self.window = 0

    def reports(self, peers: Mapping[str, Iterable[str]] | None = None) -> dict[str, Report]:
        """Run one window on `peers`, by default the mesh of all hosts."""
        reports = {
            host: Report(
                endpoint=ProberEndpoint(host, self.incarnations[host], "127.0.0.1", ()),
                collector=1,
                window=self.window,
                inbound=tuple(self._inbound(source, host) for source in sources),
                clock_steps=self.steps[host],
            )
            for host, sources in (peers or choose_peers(self.clocks)).items()
        }
        self.window += 1
        return reports

    def error_ns(self, host: str, reference: str, estimate: ClockEstimate, later_ns: int = 0) -> int:
        """Return the estimate minus the truth, `later_ns` after the time that the estimate is for."""
        at_ns = estimate.at_ns + later_ns
        reading_ns = int(self.clocks[host].read(self.clocks[reference].true_time(at_ns)))
        return estimate.offset_at(at_ns) - (reading_ns - at_ns)

    def _inbound(self, source: str, target: str) -> Inbound:
        slots = np.arange(self.probes) + self.random.random(self.probes)
        times = self.window * WINDOW_NS + (slots * WINDOW_NS / self.probes).astype(np.int64)
        delays = (
            PATH_DELAY_NS
            + self.random.exponential(JITTER_NS, self.probes)
            + self.queue(source, target, times)
        )
        sent = self.clocks[source].read(times)
        transits = self.clocks[target].read(times + delays.astype(np.int64)) - sent
        return Inbound(
            peer=source,
            incarnation=self.incarnations[source],
            received=(),
            corrupt=(),
            idle_trials=(),
            idle_lost=(),
            envelope=lower_hull(zip(sent.tolist(), transits.tolist(), strict=True)),
            line=None,
            excess_ns=None,
            flow_min_ns=(),
            flow_p50_ns=(),
            flow_p90_ns=(),
        )
