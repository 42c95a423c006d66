"""Tracers on real sockets, checked against the routing tables of the namespace fabric."""

import contextlib
import select
import socket
import time

import pytest

from keepstep.monitor.network.messages import FLOWS_PER_PAIR, Endpoint
from keepstep.monitor.network.paths import kernel
from keepstep.monitor.network.paths.resolver import PathResolver
from keepstep.monitor.network.paths.tracer import Tracer
from tests.support.fabric import fabric_or_skip
from tests.support.network import run_tool
from tests.support.traced_networks import reports

PORTS = tuple(range(20000, 20000 + FLOWS_PER_PAIR))
DEADLINE_S = 90


class Fleet:
    """A tracer on every host, all driven from this thread."""

    def __init__(self, fabric, stack):
        self.fabric = fabric
        self.tracers = {}
        self.sockets = {}
        endpoints = [
            Endpoint(host, n, address, PORTS) for n, (host, address) in enumerate(fabric.hosts.items())
        ]
        for endpoint in endpoints:
            fabric.call(endpoint.host, self._open, endpoint, stack)
            self.tracers[endpoint.host].set_peers(peer for peer in endpoints if peer != endpoint)

    def _open(self, endpoint, stack):
        sockets = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in PORTS]
        tracer = self.tracers[endpoint.host] = Tracer(sockets, key=b"key", incarnation=endpoint.incarnation)
        stack.callback(tracer.close)
        for flow, sock in enumerate(sockets):
            sock.setblocking(False)
            sock.bind((endpoint.address, PORTS[flow]))
            self.sockets[sock] = tracer, flow

    def true_traces(self):
        return {
            (source, target): [
                tuple(wire.target_address for wire in self.fabric.path(source, target, port, port)[:-1])
                for port in PORTS
            ]
            for source in self.tracers
            for target in self.tracers
            if source != target
        }

    def run_until(self, expected):
        deadline_s = time.monotonic() + DEADLINE_S
        poller = select.poll()
        by_descriptor = {sock.fileno(): sock for sock in self.sockets}
        for sock in self.sockets:
            poller.register(sock, select.POLLIN)
        while (found := {(a, b): list(self.tracers[a].hops(b)) for a, b in expected}) != expected:
            assert time.monotonic() < deadline_s, found
            for tracer in self.tracers.values():
                tracer.tick(time.monotonic())
            for descriptor, _ in poller.poll(10):
                self._receive(by_descriptor[descriptor])

    def _receive(self, sock):
        tracer, flow = self.sockets[sock]
        for handle, flags in ((tracer.on_error, socket.MSG_ERRQUEUE), (tracer.on_packet, 0)):
            with contextlib.suppress(OSError):
                data, ancillary, _, address = sock.recvmsg(512, 512, flags)
                handle(flow, data, ancillary, address)


@pytest.fixture
def fleet():
    with fabric_or_skip(3, leaves=3, spines=2) as fabric, contextlib.ExitStack() as stack:
        yield Fleet(fabric, stack)


def test_traces_follow_ecmp_and_a_remote_route_change(fleet):
    fabric = fleet.fabric
    before = fleet.true_traces()
    fleet.run_until(before)
    resolver = PathResolver()
    resolver.update(reports(before))
    # Which flows take which spine depends on the kernel's hash, so a spine may not be seen in one piece.
    owners = {}
    for pair, flows in before.items():
        for hops, path in zip(flows, resolver.paths(*pair), strict=True):
            for address, link in zip(hops, path, strict=False):
                owners.setdefault(link.target, set()).add(fabric.wire_to(address).target)
    assert all(len(switches) == 1 for switches in owners.values())
    assert len(owners) >= 4

    fabric.take_down(fabric.wire_to(before["h0", "h1"][0][1]))
    after = fleet.true_traces()
    assert after != before
    fleet.run_until(after)


def test_route_watcher_notices_a_new_route():
    with fabric_or_skip(2) as fabric, contextlib.closing(fabric.call("h0", kernel.RouteWatcher)) as watcher:
        deadline_s = time.monotonic() + DEADLINE_S
        while watcher.changed():
            assert time.monotonic() < deadline_s
        run_tool("ip", "-n", fabric.space("h0"), "route", "add", "unreachable", "10.99.0.0/16")
        assert watcher.changed()
