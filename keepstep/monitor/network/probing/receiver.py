"""Verifies received datagrams and files them under the window that their sender named. No I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence

from keepstep.monitor.network.messages import REPORT_LAG, Inbound, ProbePlan, ProberEndpoint
from keepstep.monitor.network.probing import packets
from keepstep.monitor.network.probing.statistics import Arrivals, summarise

MAX_OPEN_WINDOWS = 512  # over all senders
MAX_PROBES_PER_WINDOW = 1 << 18
_MAX_COLLECTORS = 16


class ProbeReceiver:
    """Holds probes until their window is closed.

    A peer may get its plan before this host does, so authentic probes are kept even if their sender or window
    is still unknown. Enrolment is checked when the window is closed.

    Attributes:
        dropped_s: When this host last dropped what may have been a valid probe.
    """

    def __init__(self, key: bytes, incarnation: int, rejected: Counter[str]) -> None:
        self._signer, self._incarnation, self._rejected = packets.ProbeSigner(key), incarnation, rejected
        self._open: dict[tuple[int, int, int], Arrivals] = {}  # by sender, collector and window
        self._closed: dict[int, int] = {}  # by collector, the last window that takes no more probes
        self._plan: ProbePlan | None = None
        self._peers: dict[tuple[str, int, int], ProberEndpoint] = {}  # by address, port and flow
        self.dropped_s = -math.inf

    def enrol(self, plan: ProbePlan) -> None:
        """Start a window. All windows of the previous collector are closed if the plan is another's."""
        if self._plan is not None and self._plan.collector != plan.collector:
            self.close(self._plan.collector, self._plan.window)
        self._plan = plan
        self._peers = {
            (peer.address, port, flow): peer for peer in plan.peers for flow, port in enumerate(peer.ports)
        }

    def receive(
        self, flow: int, data: bytes, source: tuple[str, int], received_ns: int | None, now_s: float
    ) -> ProberEndpoint | None:
        """Keep or reject a datagram. Return its sender if it starts a new pair from an enrolled peer."""
        if len(data) != packets.PROBE_BYTES:
            self._rejected["garbage"] += 1
            return None
        header, peer = packets.header_of(data), self._peers.get((source[0], source[1], flow))
        if not packets.is_intact(data):
            self._count_damaged(flow, header, peer, now_s)
        elif not self._signer.is_authentic(data):
            self._rejected["unauthenticated"] += 1
        elif header.target != self._incarnation or header.window <= self._closed.get(header.collector, -1):
            self._rejected["stale"] += 1
        elif header.flow != flow:
            self._rejected["replayed"] += 1
        else:
            arrivals = self._arrivals((header.source, header.collector, header.window), now_s)
            if (header.pair, header.second) in arrivals.probes:
                self._rejected["replayed"] += 1
            elif len(arrivals.probes) >= MAX_PROBES_PER_WINDOW:
                self.count_drops(1, now_s)
            else:
                arrivals.probes[header.pair, header.second] = (flow, received_ns)
                arrivals.stamps.add(packets.stamps_of(data))
                if not header.second and peer is not None and peer.incarnation == header.source:
                    return peer
        return None

    def count_drops(self, count: int, now_s: float) -> None:
        """Record that this host dropped `count` datagrams unread."""
        if count:
            self._rejected["overflow"] += count
            self.dropped_s = now_s

    def has_closed(self, peer: ProberEndpoint, plan: ProbePlan) -> bool:
        """Return whether the peer's probes show that it has already reported the plan's window."""
        return any(
            (sender, collector) == (peer.incarnation, plan.collector) and window >= plan.window + REPORT_LAG
            for sender, collector, window in self._open
        )

    def first_arrival_s(self, plan: ProbePlan) -> float:
        """Return when the first probe of the plan's window was read, or infinity."""
        window = (plan.collector, plan.window)
        return min((kept.since_s for key, kept in self._open.items() if key[1:] == window), default=math.inf)

    def take(self, plan: ProbePlan, drift_ppb: Mapping[str, float]) -> tuple[Inbound, ...]:
        """Remove and summarise the probes of the plan's window. A silent peer gets counts of zero."""
        results = []
        for peer in plan.peers:
            sent_ns = self._transmit_times(peer, plan.collector, range(plan.window, plan.window + REPORT_LAG))
            arrivals = self._open.pop((peer.incarnation, plan.collector, plan.window), None) or Arrivals(0.0)
            results.append(summarise(peer, arrivals, sent_ns, drift_ppb.get(peer.host)))
        return tuple(results)

    def close(self, collector: int, window: int) -> None:
        """Reject what is left of a collector's windows up to `window`, and whatever still arrives for them."""
        self._closed[collector] = max(window, self._closed.pop(collector, -1))
        if len(self._closed) > _MAX_COLLECTORS:
            del self._closed[next(iter(self._closed))]
        enrolled = {peer.incarnation for peer in self._peers.values()}
        for key in [key for key in self._open if key[1] == collector and key[2] <= window]:
            self._rejected["stale" if key[0] in enrolled else "unenrolled"] += len(self._open.pop(key).probes)

    def _transmit_times(
        self, peer: ProberEndpoint, collector: int, windows: Sequence[int]
    ) -> dict[int, tuple[int, int]]:
        carriers = [self._open.get((peer.incarnation, collector, window)) for window in windows]
        records = b"".join(stamps for arrivals in carriers if arrivals for stamps in arrivals.stamps)
        return {pair: (first, second) for pair, first, second in packets.unpack_stamps(records) if pair}

    def _arrivals(self, key: tuple[int, int, int], now_s: float) -> Arrivals:
        if key not in self._open:
            if len(self._open) >= MAX_OPEN_WINDOWS:
                self.count_drops(len(self._open.pop(next(iter(self._open))).probes), now_s)
            self._open[key] = Arrivals(now_s)
        return self._open[key]

    def _count_damaged(
        self, flow: int, header: packets.ProbeHeader, peer: ProberEndpoint | None, now_s: float
    ) -> None:
        """Count a datagram as corrupt if it has a peer's 5-tuple and still names one of the two incarnations."""
        if peer is None or (header.source != peer.incarnation and header.target != self._incarnation):
            self._rejected["garbage"] += 1
            return
        assert self._plan is not None
        collector, window = self._plan.collector, self._plan.window
        # The damage may be in the window's number.
        if abs(header.window - window) < REPORT_LAG:
            window = header.window
        self._arrivals((peer.incarnation, collector, window), now_s).corrupt[flow] += 1
