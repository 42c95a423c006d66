"""The fabric's faults and ground truth, checked with plain UDP sockets."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.prefork.commands import WITH_TORCH
from tests.support.fabric import Fabric, fabric_or_skip
from tests.support.polling import readable

pytestmark = pytest.mark.slow

PORTS = range(20000, 20048)
PAYLOAD = bytes(64)


@pytest.fixture(scope="module")
def shared() -> Iterator[Fabric]:
    with fabric_or_skip(3, parallel=2) as made:
        yield made
    assert not [name for name in os.listdir("/run/netns") if name.startswith(f"{made.tag}-")]


@pytest.fixture
def net(shared: Fabric) -> Iterator[Fabric]:
    yield shared
    shared.heal()


def deliveries(net: Fabric, expected: int) -> dict[int, bytes]:
    """Send a packet from each port of h0 to h2, and return what arrived by port."""
    with contextlib.ExitStack() as stack:

        def bound(host: str, port: int) -> socket.socket:
            made = stack.enter_context(net.call(host, socket.socket, socket.AF_INET, socket.SOCK_DGRAM))
            made.bind((net.hosts[host], port))
            return made

        receiver = bound("h2", 9)
        for port in PORTS:
            bound("h0", port).sendto(PAYLOAD, receiver.getsockname())
        arrived: dict[int, bytes] = {}
        while readable([receiver], 30 if len(arrived) < expected else 0):
            data, (_, port) = receiver.recvfrom(100)
            arrived[port] = data
        return arrived


def test_faults_hit_exactly_the_flows_that_cross_them(net: Fabric) -> None:
    paths = {port: net.path("h0", "h2", port, 9) for port in PORTS}
    damaging = net.wire("l0", "s0", 1)
    net.lose("s1", 1.0)
    net.corrupt(damaging, 1.0)
    net.lose(net.downlink("h0"), 1.0)  # the other direction
    through_s0 = {port for port, path in paths.items() if path[1].target == "s0"}
    damaged = {port for port, path in paths.items() if damaging in path}
    assert set() < damaged < through_s0 < set(PORTS)
    arrived = deliveries(net, len(through_s0))
    assert arrived.keys() == through_s0
    assert {port for port, data in arrived.items() if data != PAYLOAD} == damaged
    net.heal()
    assert deliveries(net, len(PORTS)) == dict.fromkeys(PORTS, PAYLOAD)


def test_flows_are_routed_around_cables_that_are_down(net: Fabric) -> None:
    before = [net.path("h0", "h2", port, 9) for port in PORTS[:8]]
    for index in range(2):
        net.take_down(net.wire("s0", "l1", index))
    net.lose("s0", 1.0)
    assert deliveries(net, len(PORTS)).keys() == set(PORTS)
    net.heal()
    assert [net.path("h0", "h2", port, 9) for port in PORTS[:8]] == before


@pytest.mark.extended
def test_process_started_on_a_host_stays_there_despite_the_prefork_servers(net, prefork, tmp_path):
    script = tmp_path / "namespace.py"
    script.write_text("import os; print(os.readlink('/proc/self/ns/net'))")

    def start():
        return subprocess.check_output([sys.executable, str(script)], env=os.environ | WITH_TORCH, text=True)

    assert net.call("h0", start).strip() == net.call("h0", os.readlink, "/proc/thread-self/ns/net")
