"""Connects the sender, the receiver and the tracer to the sockets."""

from __future__ import annotations

import secrets
import select
import socket
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from keepstep.monitor.network.messages import ProbePlan, ProberEndpoint, Report
from keepstep.monitor.network.paths.tracer import TRACE_MAGIC, Tracer
from keepstep.monitor.network.probing.hardware import open_hardware_clock
from keepstep.monitor.network.probing.receiver import ProbeReceiver
from keepstep.monitor.network.probing.sender import Sender
from keepstep.monitor.network.probing.sockets import count_drops
from keepstep.monitor.network.probing.steps import StepDetector
from keepstep.monitor.network.probing.timestamps import Clock, PacketTimestamps, is_transmit_timestamp
from keepstep.monitor.network.probing.windows import Windows

# Limits on the messages read in one call, which bound the CPU time that a flood can take.
READS_PER_TURN = 256
READS_PER_PLAN = 16_384
# Without drop counters, a pause this long is assumed to have overflowed the sockets.
_MAX_PAUSE_S = 1.0
_BUFFER_BYTES = 512
_MAPPED_CLOCK_DRIFT = 1e-3


class Prober:
    """Probes one network of a host. Call `turn` at least every 50 ms divided by `share`. No method blocks.

    Args:
        sockets: The result of `open_sockets`. They are closed by `close`.
        clock: Maps every timestamp. It may drift from the system clock by up to 1,000 ppm.
        share: This network's part of the host's probes and traces.
    """

    def __init__(
        self,
        host: str,
        sockets: Sequence[socket.socket],
        key: bytes,
        clock: Clock | None = None,
        share: float = 1.0,
    ) -> None:
        address, incarnation = sockets[0].getsockname()[0], secrets.randbits(63)
        self.endpoint = ProberEndpoint(
            host, incarnation, address, tuple(udp.getsockname()[1] for udp in sockets)
        )
        self._sockets, self._share = sockets, share
        self._flows = {udp.fileno(): flow for flow, udp in enumerate(sockets)}
        self._timestamps = PacketTimestamps(clock, open_hardware_clock(address, share))
        self._poller = select.epoll()
        for udp in sockets:
            self._timestamps.enable(udp)
            self._poller.register(udp, select.EPOLLIN)
        self._rejected: Counter[str] = Counter()
        self._drops, self._read_s = 0, time.monotonic()
        self._tracer = Tracer(sockets, key=key, incarnation=incarnation)
        self._steps = StepDetector(self._timestamps.now_ns, _MAPPED_CLOCK_DRIFT if clock else 0.0)
        self._receiver = ProbeReceiver(key, incarnation, self._rejected)
        hardware = self._timestamps.hardware is not None
        self._sender = Sender(key, incarnation, self._send, self._rejected, hardware=hardware, share=share)
        self._windows = Windows(self.endpoint, self._sender, self._receiver, self._steps, self._tracer.hops)

    def urgent_descriptors(self) -> list[int]:
        """Return the descriptors that call for a `turn` when readable. With kernel timestamps, none do."""
        return [self._poller.fileno()] if self._timestamps.receives_in_user_time else []

    def turn(self) -> None:
        """Read what has arrived and send what is due."""
        self._read(READS_PER_TURN)
        self._sender.send_due(time.monotonic)
        # A slower clock scales the tracer's rates and timeouts alike.
        self._tracer.tick(time.monotonic() * self._share)

    def exchange(self, plan: ProbePlan) -> Report:
        """Start the plan's window, and return the results of an earlier one."""
        now_s = time.monotonic()
        if not self._read(READS_PER_PLAN):
            self._receiver.dropped_s = now_s
        if (drops := count_drops(self._sockets)) is not None:
            self._receiver.count_drops((drops - self._drops) % 2**32, now_s)
            self._drops = drops
        plan = replace(plan, peers=tuple(peer for peer in plan.peers if self._can_probe(peer)))
        is_new = self._windows.is_new(plan)
        report = self._windows.advance(plan, now_s)
        if is_new:
            self._tracer.set_peers(plan.peers if plan.trace else ())
            self._tracer.retrace(plan.retrace)
        return replace(
            report,
            timestamps="user" if self._timestamps.receives_in_user_time else self._sender.timestamps,
            clock_steps=self._steps.steps,
            rejected=dict(+self._rejected),
            cpu_s=time.process_time(),
        )

    def close(self) -> None:
        """Close all descriptors."""
        self._tracer.close()
        self._poller.close()
        for udp in self._sockets:
            udp.close()

    def _can_probe(self, peer: ProberEndpoint) -> bool:
        same_family = (":" in peer.address) == (":" in self.endpoint.address)
        return same_family and peer.incarnation != self.endpoint.incarnation

    def _send(self, flow: int, probe: bytes, destination: tuple[str, int]) -> int | None:
        # An ICMP error for an earlier packet makes one call fail without sending.
        for _ in range(2):
            now_ns = self._timestamps.now_ns()
            try:
                self._sockets[flow].sendto(probe, destination)
            except OSError:
                continue
            return now_ns
        return None

    def _read(self, limit: int) -> bool:
        """Read up to about `limit` messages, and return whether that emptied the sockets."""
        now_s = time.monotonic()
        if now_s - self._read_s > _MAX_PAUSE_S and count_drops(self._sockets) is None:
            self._receiver.dropped_s = now_s
        self._read_s = now_s
        self._steps.check(now_s)
        if self._timestamps.hardware:
            self._timestamps.hardware.sample()
        while ready := self._poller.poll(0, len(self._sockets)):
            if limit <= 0:
                return False
            limit -= len(ready)
            for descriptor, events in ready:
                if events & select.EPOLLERR:
                    self._read_error(self._flows[descriptor])
                if events & select.EPOLLIN:
                    self._read_datagram(self._flows[descriptor], now_s)
        return True

    def _read_error(self, flow: int) -> None:
        udp = self._sockets[flow]
        try:
            data, ancillary, _, address = udp.recvmsg(_BUFFER_BYTES, _BUFFER_BYTES, socket.MSG_ERRQUEUE)
        except OSError:
            udp.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)  # clears an error that has no queue entry
            return
        if is_transmit_timestamp(ancillary):
            self._sender.on_transmitted(data, *self._timestamps.parse(ancillary))
        else:
            self._tracer.on_error(flow, data, ancillary, address)

    def _read_datagram(self, flow: int, now_s: float) -> None:
        try:
            data, ancillary, _, address = self._sockets[flow].recvmsg(_BUFFER_BYTES, _BUFFER_BYTES)
        except OSError:
            return  # a pending ICMP error, or a datagram with a bad checksum
        if self._tracer.on_packet(flow, data, ancillary, address):
            return
        if data.startswith(TRACE_MAGIC):
            self._rejected["trace"] += 1  # usually from a peer that got its plan first
            return
        if peer := self._receiver.receive(
            flow, data, address, self._timestamps.received_ns(ancillary), now_s
        ):
            self._tracer.on_probe(peer.host, flow, ancillary)
