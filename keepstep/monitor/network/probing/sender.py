"""Sends pairs of probes at a constant rate, and forwards their transmit timestamps in later probes."""

from __future__ import annotations

import math
import random
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field

from keepstep.monitor.network.messages import FLOWS_PER_PAIR, ProbePlan, ProberEndpoint
from keepstep.monitor.network.probing import packets
from keepstep.monitor.network.probing.hardware import MAX_NIC_LATENCY_NS

PAIRS_PER_S = 300
# A prober that was not scheduled sends fewer probes instead of a burst that could fill a queue.
MAX_BURST_PAIRS = 20
# In windows: how long probing continues without a further plan.
PLAN_LIFETIME = 1.25
STAMP_TIMEOUT_S = 0.5
HARDWARE_STAMP_TIMEOUT_S = 0.03

# Takes the flow, the probe and its destination. Returns the time just before sending, or None on failure.
Send = Callable[[int, bytes, tuple[str, int]], int | None]


@dataclass(slots=True)
class Window:
    """What was sent under one plan. Times are on the monotonic clock."""

    plan: ProbePlan
    started_s: float
    sent: dict[ProberEndpoint, list[int]]
    last_sent_s: float = -math.inf


@dataclass(slots=True)
class _Target:
    """A peer, the flows left in its current round, and the timestamp records that are to be sent to it."""

    endpoint: ProberEndpoint
    sent: list[int] = field(default_factory=list)
    flows: list[int] = field(default_factory=list)
    fresh: deque[bytes] = field(default_factory=lambda: deque(maxlen=256))
    by_flow: dict[int, bytes] = field(default_factory=dict)
    transmitted_pair: int = 0  # the last one that got a software timestamp


@dataclass(slots=True)
class _Pair:
    """A pair that waits for its transmit timestamps. Lists have one entry per probe."""

    target: _Target
    sent: list[int]  # the counts of its window
    flow: int
    number: int
    sent_s: float
    trailers: list[bytes]
    user_ns: list[int]
    software_ns: list[int | None]
    hardware_ns: list[int | None]


class Sender:
    """Spreads probes evenly over peers and flows, in random order so that no flow is always first in a burst.

    Args:
        share: This network's part of the host's probe rate.

    Attributes:
        timestamps: The source of recent transmit timestamps: "hardware", "software" or "user".
    """

    def __init__(
        self,
        key: bytes,
        incarnation: int,
        send: Send,
        rejected: Counter[str],
        *,
        hardware: bool = False,
        share: float = 1.0,
    ) -> None:
        self._signer, self._incarnation = packets.ProbeSigner(key), incarnation
        self._send, self._rejected, self._hardware = send, rejected, hardware
        self._pairs_per_s = share * PAIRS_PER_S
        self._random = random.Random(incarnation)
        self._window: Window | None = None
        self._targets: dict[ProberEndpoint, _Target] = {}
        self._round: list[_Target] = []
        self._credit, self._credited_s = 0.0, -math.inf
        self._pairs = 0
        self._waiting: list[_Pair] = []
        self._by_trailer: dict[bytes, tuple[_Pair, int]] = {}
        self._without_kernel_stamp = self._without_hardware_stamp = 0
        self.timestamps = "software"

    def start(self, plan: ProbePlan, now_s: float) -> Window:
        """End the current window and start the plan's. The result is updated until the next call."""
        self._window = Window(plan, now_s, {peer: [0] * FLOWS_PER_PAIR for peer in plan.peers})
        self._targets = {peer: self._targets.get(peer) or _Target(peer) for peer in plan.peers}
        for peer, target in self._targets.items():
            target.sent = self._window.sent[peer]
        self._round = [target for target in self._round if self._targets.get(target.endpoint) is target]
        return self._window

    def send_due(self, now_s: Callable[[], float]) -> None:
        """Send the pairs that have become due since the last call."""
        window, start_s = self._window, now_s()
        self._credit = min(self._credit + (start_s - self._credited_s) * self._pairs_per_s, MAX_BURST_PAIRS)
        self._credited_s = start_s
        self._collect_stamps(start_s)
        if window is None or start_s - window.started_s > window.plan.window_s * PLAN_LIFETIME:
            return
        if self._targets and self._credit >= 1:
            for _ in range(int(self._credit)):
                self._send_pair(window.plan, start_s)
            self._credit %= 1
            # Read the clock again, because the process may have been stopped in the middle of the burst.
            window.last_sent_s = now_s()

    def on_transmitted(self, packet: bytes, software_ns: int | None, hardware_ns: int | None) -> None:
        """Take a timestamp from the error queue. `packet` is the probe after its protocol headers."""
        if entry := self._by_trailer.get(packet[-packets.TRAILER_BYTES :]):
            pair, index = entry
            # A NIC may skip hardware timestamps, so only a missing software one shows a dropped probe.
            if software_ns is not None:
                pair.target.transmitted_pair = pair.number
            # Stacked devices may each take a timestamp. A later one could be from beyond this host.
            pair.software_ns[index] = pair.software_ns[index] or software_ns
            pair.hardware_ns[index] = pair.hardware_ns[index] or hardware_ns

    def _send_pair(self, plan: ProbePlan, now_s: float) -> None:
        if not self._round:
            self._round = self._random.sample(list(self._targets.values()), len(self._targets))
        target = self._round.pop()
        if not target.flows:
            target.flows = self._random.sample(range(FLOWS_PER_PAIR), FLOWS_PER_PAIR)
        flow, peer = target.flows.pop(), target.endpoint
        # A record travels twice: soon on any flow, and on its own flow, which may be the only one that works.
        stamps = [target.by_flow.pop(flow, b"")]
        while target.fresh and len(stamps) < packets.STAMPS_PER_PROBE:
            stamps.append(target.fresh.popleft())
        self._pairs += 1
        fields = (plan.collector, plan.window, self._incarnation, peer.incarnation, self._pairs, flow)
        probes = self._signer.pack_pair(fields, stamps)
        destination, user_ns = (peer.address, peer.ports[flow]), []
        for probe in probes:
            if (sent_ns := self._send(flow, probe, destination)) is None:
                # Without timestamps, the peer does not take half a pair as evidence of loss on an idle path.
                self._rejected["unsent"] += 1
                return
            target.sent[flow] += 1
            user_ns.append(sent_ns)
        trailers = [probes[0][-packets.TRAILER_BYTES :], probes[1][-packets.TRAILER_BYTES :]]
        pair = _Pair(
            target, target.sent, flow, self._pairs, now_s, trailers, user_ns, [None, None], [None, None]
        )
        self._waiting.append(pair)
        self._by_trailer[trailers[0]], self._by_trailer[trailers[1]] = (pair, 0), (pair, 1)

    def _collect_stamps(self, now_s: float) -> None:
        waiting, self._waiting = self._waiting, []
        for pair in waiting:
            if None not in pair.software_ns:
                waits = self._hardware and None in pair.hardware_ns
                timeout_s = HARDWARE_STAMP_TIMEOUT_S if waits else 0.0
            else:
                waits = self.timestamps != "user" and None in pair.hardware_ns
                timeout_s = STAMP_TIMEOUT_S if waits else 0.0
            if now_s - pair.sent_s < timeout_s:
                self._waiting.append(pair)
                continue
            for trailer in pair.trailers:
                del self._by_trailer[trailer]
            if (missing := pair.software_ns.count(None)) and pair.target.transmitted_pair >= pair.number:
                # Other probes left for this peer, so the host's own queue dropped these after accepting them.
                pair.sent[pair.flow] -= missing
                self._rejected["unsent"] += missing
            elif times_ns := self._best_times(pair):
                record = packets.pack_stamp(pair.number, *times_ns)
                pair.target.fresh.append(record)
                pair.target.by_flow[pair.flow] = record

    def _best_times(self, pair: _Pair) -> list[int] | None:
        """Choose a pair's timestamps. User time includes scheduling delays, so it is the last resort."""
        (first_ns, second_ns), (first_nic_ns, second_nic_ns) = pair.software_ns, pair.hardware_ns
        # Some drivers, such as mlx5 before Linux 6.16, take no software timestamps.
        if not any(pair.software_ns) and all(map(_follows, pair.user_ns, pair.hardware_ns)):
            first_ns, second_ns = pair.hardware_ns
        self._without_hardware_stamp = 0 if any(pair.hardware_ns) else self._without_hardware_stamp + 1
        self._without_kernel_stamp = 0 if first_ns or second_ns else self._without_kernel_stamp + 1
        if self._without_kernel_stamp > 2 * MAX_BURST_PAIRS:
            self.timestamps = "user"
            return pair.user_ns
        from_nic = self._hardware and self._without_hardware_stamp <= 2 * MAX_BURST_PAIRS
        self.timestamps = "hardware" if from_nic else "software"
        if first_ns is None or second_ns is None:
            return None
        return [_refine(first_ns, first_nic_ns), _refine(second_ns, second_nic_ns)]


def _follows(user_ns: int, hardware_ns: int | None) -> bool:
    """Return whether a hardware timestamp is plausible for a probe that may have queued in this host."""
    return hardware_ns is not None and 0 <= hardware_ns - user_ns <= STAMP_TIMEOUT_S * 1e9


def _refine(software_ns: int, hardware_ns: int | None) -> int:
    """The NIC sees a packet shortly after the driver does. Any other time is from another NIC's clock."""
    if hardware_ns is not None and 0 <= hardware_ns - software_ns <= MAX_NIC_LATENCY_NS:
        return hardware_ns
    return software_ns
