"""Two probers' senders, receivers and windows on simulated time, with a network that tests control."""

from __future__ import annotations

import heapq
import itertools
from collections import Counter
from collections.abc import Callable
from functools import partial

from keepstep.monitor.network.messages import FLOWS_PER_PAIR, ProbePlan, ProberEndpoint, Report
from keepstep.monitor.network.probing import packets
from keepstep.monitor.network.probing.receiver import ProbeReceiver
from keepstep.monitor.network.probing.sender import Sender
from keepstep.monitor.network.probing.steps import StepDetector
from keepstep.monitor.network.probing.windows import Windows

KEY = packets.derive_key("token")
EPOCH_NS = 1_800_000_000 * 10**9
DELAY_NS = 10_000
TURN_NS = 35_000_000

# Takes a probe and its header. Returns the (delay in ns, datagram) of everything that arrives.
Path = Callable[[bytes, packets.ProbeHeader], list[tuple[int, bytes]]]


class Host:
    """`path`, `accepts` and `stamps` decide the fate of each probe that this host sends."""

    peer: Host

    def __init__(self, world: World, name: str, number: int, hardware: bool) -> None:
        self.world = world
        self.endpoint = ProberEndpoint(
            name, number, f"192.0.2.{number}", tuple(range(100, 100 + FLOWS_PER_PAIR))
        )
        self.path: Path = lambda probe, _: [(DELAY_NS, probe)]
        self.accepts: Callable[[packets.ProbeHeader], bool] = lambda _: True
        self.stamps: Callable[[packets.ProbeHeader], bool] = lambda _: True
        self.nic_latency_ns: int | None = None
        self.offset_ns = 0
        self.rejected: Counter[str] = Counter()
        self.reports: dict[int, Report] = {}
        self.sender = Sender(KEY, number, self._send, self.rejected, hardware=hardware)
        self.receiver = ProbeReceiver(KEY, number, self.rejected)
        self.steps = StepDetector(self.wall_ns, monotonic_ns=lambda: world.now_ns)
        self.windows = Windows(
            self.endpoint, self.sender, self.receiver, self.steps, lambda _: (None,) * FLOWS_PER_PAIR
        )

    def wall_ns(self) -> int:
        return EPOCH_NS + self.world.now_ns + self.offset_ns

    def plan(self, window: int, *, collector: int = 1, enrolled: bool = True) -> Report:
        peers = (self.peer.endpoint,) if enrolled else ()
        plan = ProbePlan(collector=collector, window=window, window_s=1.0, peers=peers)
        report = self.windows.advance(plan, self.world.now_s())
        if report.window is not None:
            self.reports[report.window] = report
        return report

    def turn(self) -> None:
        self.steps.check(self.world.now_s())
        self.sender.send_due(self.world.now_s)
        self.world.after(TURN_NS, self.turn)

    def receive(self, flow: int, data: bytes, address: str | None = None) -> None:
        source = (address or self.peer.endpoint.address, self.peer.endpoint.ports[flow])
        self.receiver.receive(flow, data, source, self.wall_ns(), self.world.now_s())

    def _send(self, flow: int, probe: bytes, destination: tuple[str, int]) -> int | None:
        header, now_ns = packets.header_of(probe), self.wall_ns()
        assert destination == (self.peer.endpoint.address, self.peer.endpoint.ports[flow])
        if not self.accepts(header):
            return None
        if self.stamps(header):
            self.world.after(0, partial(self.sender.on_transmitted, b"headers" + probe, now_ns, None))
        if self.nic_latency_ns is not None:
            self.world.after(
                1, partial(self.sender.on_transmitted, probe, None, now_ns + self.nic_latency_ns)
            )
        for delay_ns, data in self.path(probe, header):
            self.world.after(delay_ns, partial(self.peer.receive, flow, data))
        return now_ns - 700  # user time is earlier than the kernel's


class World:
    """Hosts `a` and `b`, with windows of 1 s."""

    def __init__(self, *, hardware: bool = False) -> None:
        self.now_ns = 0
        self._events: list[tuple[int, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self.a, self.b = Host(self, "a", 1, hardware), Host(self, "b", 2, hardware)
        self.a.peer, self.b.peer = self.b, self.a
        self.after(0, self.a.turn)
        self.after(0, self.b.turn)

    def now_s(self) -> float:
        return self.now_ns / 1e9

    def after(self, delay_ns: int, action: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now_ns + delay_ns, next(self._order), action))

    def wait(self, duration_s: float) -> None:
        end_ns = self.now_ns + round(duration_s * 1e9)
        while self._events[0][0] <= end_ns:
            self.now_ns, _, action = heapq.heappop(self._events)
            action()
        self.now_ns = end_ns

    def run(self, *windows: int, collector: int = 1) -> None:
        """Give both hosts these plans on time."""
        for window in windows:
            self.a.plan(window, collector=collector)
            self.b.plan(window, collector=collector)
            self.wait(1.0)


def missing(source: Report | None, target: Report | None) -> list[int] | None:
    """Return the probes that did not arrive intact by flow, or None if the reports do not allow a comparison."""
    if source is None or target is None or source.window != target.window or target.overflowed:
        return None
    for outbound, inbound in itertools.product(source.outbound, target.inbound):
        if (outbound.incarnation, inbound.incarnation) == (
            target.endpoint.incarnation,
            source.endpoint.incarnation,
        ):
            return [sent - received for sent, received in zip(outbound.sent, inbound.received, strict=True)]
    return None
