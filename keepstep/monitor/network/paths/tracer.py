"""Trace the routers of each flow with TTL-limited packets on the prober's own sockets.

The packets share the probes' 5-tuple, so that ECMP sends them the same way. Each flow has at most one
packet in flight, because some routers quote too little of a packet to identify it.
"""

from __future__ import annotations

import hmac
import math
import socket
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from keepstep.monitor.network.messages import ProberEndpoint
from keepstep.monitor.network.paths import kernel
from keepstep.monitor.network.paths.trace import FULL_TTL, FlowTrace

TRACE_MAGIC = b"KStr"
MAX_PACKETS_PER_S = 400
# Between changes, one flow is checked this often. Nothing else reveals that a remote switch has rehashed.
ROTATION_INTERVAL_S = 0.25
# The attempts for one hop span more than a second, which is how often Linux answers a host by default.
TIMEOUT_S = 0.35
# Hosts that run containers change their routes all the time.
MIN_RECHECK_INTERVAL_S = 5.0

_TICK_S = 0.02
_MAX_BURST = 20
_MAX_ACTIVE = 32
# A flow that is still unknown after this many passes waits for its turn in the rotation.
_URGENT_PASSES = 4
_HEADER = struct.Struct("!4sBBxxQ")  # magic, kind, TTL (in an echo: routers passed), sequence number
_MAC_BYTES = 16
_REQUEST, _ECHO = 0, 1


@dataclass(slots=True, eq=False)
class _Flow:
    peer: ProberEndpoint
    index: int
    trace: FlowTrace = field(default_factory=FlowTrace)
    previous: tuple[str, ...] | None = None  # the last published path
    passes_left: int = _URGENT_PASSES
    sequence: int | None = None  # of the packet in flight
    deadline_s: float = 0.0
    last_request: int = 0  # the highest sequence number received from the peer
    probe_ttl: int | None = None


class Tracer:
    """Traces the flows to a prober's peers, and answers their traces. The prober's loop drives it.

    Args:
        sockets: The prober's non-blocking UDP sockets, in flow order.
        key: Authenticates trace packets.
        incarnation: That of this prober's own endpoint.
    """

    def __init__(self, sockets: Sequence[socket.socket], *, key: bytes, incarnation: int) -> None:
        self._sockets = sockets
        self._key = key
        self._incarnation = incarnation
        for sock in sockets:
            kernel.enable_tracing(sock)
        self._routes = kernel.RouteWatcher()
        self._peers: dict[str, list[_Flow]] = {}
        self._by_address: dict[tuple[int, str, int], _Flow] = {}
        self._rotation: list[_Flow] = []
        self._urgent: dict[_Flow, None] = {}
        self._active: list[_Flow] = []
        self._recheck = False
        self._sequence = self._turn = 0
        self._ticked_s = self._next_turn_s = self._rechecked_s = -math.inf

    def set_peers(self, peers: Iterable[ProberEndpoint]) -> None:
        """Trace exactly these peers. A peer whose endpoint is unchanged keeps its paths."""
        old, self._peers = self._peers, {}
        for peer in peers:
            flows = old.get(peer.host)
            if not flows or flows[0].peer != peer:
                flows = [_Flow(peer, index) for index in range(min(len(self._sockets), len(peer.ports)))]
            self._peers[peer.host] = flows
        known = set(self._rotation)
        # Alternate between peers, so that a change on the way to any of them is found soon.
        self._rotation = sorted((f for flows in self._peers.values() for f in flows), key=lambda f: f.index)
        self._by_address = {(f.index, f.peer.address, f.peer.ports[f.index]): f for f in self._rotation}
        current = set(self._rotation)
        self._active = [flow for flow in self._active if flow in current]
        self._urgent = {flow: None for flow in self._urgent if flow in current}
        self._hurry(flow for flow in self._rotation if flow not in known)

    def retrace(self, hosts: Iterable[str]) -> None:
        """Check the flows to these peers now. Their paths stay published unless they turn out to differ."""
        for host in hosts:
            self._hurry(self._peers.get(host, ()))

    def hops(self, host: str) -> tuple[tuple[str, ...] | None, ...]:
        """Return `Outbound.hops` for a peer."""
        known = tuple(flow.trace.hops for flow in self._peers.get(host, ()))
        return known + (None,) * (len(self._sockets) - len(known))

    def tick(self, now_s: float) -> None:
        """Send the packets that are due. Call at least every 50 ms with a monotonic time."""
        elapsed_s = now_s - self._ticked_s
        if elapsed_s < _TICK_S:
            return
        self._ticked_s = now_s
        self._recheck |= self._routes.changed()
        if self._recheck and now_s - self._rechecked_s >= MIN_RECHECK_INTERVAL_S:
            self._recheck, self._rechecked_s = False, now_s
            self._hurry(self._rotation)
        for flow in list(self._active):
            if flow.sequence is not None and now_s >= flow.deadline_s:
                flow.sequence = None
                flow.trace.on_timeout()
            if flow.trace.ttl is None:
                self._finish(flow)
        self._start_passes(now_s)
        budget = int(min(_MAX_BURST, elapsed_s * MAX_PACKETS_PER_S))
        for flow in [flow for flow in self._active if flow.sequence is None][:budget]:
            assert flow.trace.ttl is not None
            self._sequence += 1
            flow.sequence, flow.deadline_s = self._sequence, now_s + TIMEOUT_S
            self._send(flow, _REQUEST, flow.trace.ttl, self._sequence)

    def on_packet(self, flow: int, data: bytes, ancillary: kernel.Ancillary, address: Any) -> bool:
        """Handle a datagram. Return False unless it is an authentic, new trace packet from a peer."""
        if not data.startswith(TRACE_MAGIC) or len(data) != _HEADER.size + _MAC_BYTES:
            return False
        state = self._by_address.get((flow, address[0], address[1]))
        header = data[: _HEADER.size]
        if state is None or not hmac.compare_digest(
            data[_HEADER.size :], self._mac(header, flow, state.peer.incarnation, self._incarnation)
        ):
            return False
        _, kind, ttl, sequence = _HEADER.unpack(header)
        if kind == _REQUEST:
            if sequence <= state.last_request:
                return False
            state.last_request = sequence
            remaining = kernel.received_ttl(ancillary)
            if remaining is not None and remaining <= ttl:
                self._send(state, _ECHO, ttl - remaining, sequence)
        elif sequence == state.sequence:
            state.sequence = None
            state.trace.on_echo(ttl)
        return True

    def on_error(self, flow: int, data: bytes, ancillary: kernel.Ancillary, address: Any) -> bool:
        """Handle an entry of a socket's error queue. Return whether it answers a trace packet."""
        router = kernel.expired_at(ancillary)
        state = self._by_address.get((flow, address[0], address[1])) if router and address else None
        if router is None or state is None or state.sequence is None:
            return False
        header = _HEADER.pack(TRACE_MAGIC, _REQUEST, state.trace.ttl, state.sequence)
        if not header.startswith(data[: _HEADER.size]):
            return False
        state.sequence = None
        state.trace.on_router(router)
        return True

    def on_probe(self, host: str, flow: int, ancillary: kernel.Ancillary) -> None:
        """Note a probe's TTL. If the way back has changed its length, the way there may have changed too."""
        flows = self._peers.get(host, ())
        if flow < len(flows) and (ttl := kernel.received_ttl(ancillary)) != flows[flow].probe_ttl:
            if flows[flow].probe_ttl is not None:
                self._recheck = True
            elif flows[flow].trace.length is None:  # The peer has only now begun to answer.
                self._hurry([flows[flow]])
            flows[flow].probe_ttl = ttl

    def close(self) -> None:
        """Release the netlink socket. The UDP sockets belong to the prober."""
        self._routes.close()

    def _hurry(self, flows: Iterable[_Flow]) -> None:
        for flow in flows:
            flow.passes_left = _URGENT_PASSES
            self._urgent[flow] = None

    def _start_passes(self, now_s: float) -> None:
        room = _MAX_ACTIVE - len(self._active)
        if not room or not self._rotation:
            return
        due = [flow for flow in self._urgent if flow.trace.ttl is None][:room]
        hurried = bool(due)
        # A pass that is stuck on a dead peer does not hold up the rotation. One that waits for a router does.
        waiting = any(flow.trace.reached for flow in self._active)
        if not due and not waiting and now_s >= self._next_turn_s:
            self._next_turn_s = now_s + ROTATION_INTERVAL_S
            self._turn = (self._turn + 1) % len(self._rotation)
            if (flow := self._rotation[self._turn]).trace.ttl is None:
                due, flow.passes_left = [flow], _URGENT_PASSES if flow.trace.hops is not None else 2
        for flow in due:
            self._urgent.pop(flow, None)
            lengths = (other.trace.length for other in self._peers[flow.peer.host])
            flow.trace.start(
                next((length for length in lengths if length is not None), None), hurried=hurried
            )
            self._active.append(flow)

    def _finish(self, flow: _Flow) -> None:
        flow.passes_left -= 1
        if flow.trace.hops is None and flow.previous is not None:
            self._recheck = True  # Routes rarely change for one flow alone.
        flow.previous = flow.trace.hops
        if flow.trace.hops is None and flow.trace.length is not None and flow.passes_left > 0:
            flow.trace.start(None, hurried=True)
            return
        self._active.remove(flow)
        if flow.trace.hops is None and flow.passes_left > 0:
            self._urgent[flow] = None  # The peer may not have its plan yet.

    def _send(self, flow: _Flow, kind: int, value: int, sequence: int) -> None:
        header = _HEADER.pack(TRACE_MAGIC, kind, value, sequence)
        data = header + self._mac(header, flow.index, self._incarnation, flow.peer.incarnation)
        address = flow.peer.address, flow.peer.ports[flow.index]
        kernel.send(self._sockets[flow.index], data, address, value if kind == _REQUEST else FULL_TTL)

    def _mac(self, header: bytes, flow: int, sender: int, receiver: int) -> bytes:
        return hmac.digest(self._key, header + f"{flow} {sender} {receiver}".encode(), "sha256")[:_MAC_BYTES]
