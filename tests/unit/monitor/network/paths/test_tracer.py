"""Two tracers on a simulated network, in simulated time."""

import random
import socket
import struct

import pytest

from keepstep.monitor.network.messages import ProberEndpoint
from keepstep.monitor.network.paths import kernel
from keepstep.monitor.network.paths.tracer import MAX_PACKETS_PER_S, MIN_RECHECK_INTERVAL_S, Tracer

FLOWS = 8
OLD = ("10.0.0.1", "10.1.0.1", "10.2.0.1")
NEW = ("10.0.0.1", "10.1.0.2", "10.2.0.2")
A, B = (ProberEndpoint(host, n, f"10.9.0.{n}", tuple(range(FLOWS))) for n, host in enumerate("ab"))


def ttl_of(ttl):
    return [(socket.IPPROTO_IP, socket.IP_TTL, struct.pack("=i", ttl))]


class Network:
    """Carries the packets of A, which traces, and the echoes of B."""

    def __init__(self, monkeypatch):
        self.route = lambda flow: OLD
        self.lost = lambda ttl: False
        self.answers = lambda router: True
        self.quoted_bytes = 1000
        self.local_change = False
        self.now_s = 0.0
        self.requests = []
        self.echoes = 0
        monkeypatch.setattr(kernel, "enable_tracing", lambda sock: None)
        monkeypatch.setattr(kernel, "send", self.send)
        monkeypatch.setattr(kernel, "RouteWatcher", lambda: self)
        self.a, self.b = (Tracer(range(FLOWS), key=b"key", incarnation=n) for n in range(2))
        self.a.set_peers([B])
        self.b.set_peers([A])

    def changed(self):
        changed, self.local_change = self.local_change, False
        return changed

    def send(self, flow, data, address, ttl):
        if address[0] == A.address:
            self.echoes += 1
            self.a.on_packet(flow, data, ttl_of(ttl), (B.address, flow))
            return
        self.requests.append((flow, data))
        route = self.route(flow)
        if self.lost(ttl):
            return
        if ttl > len(route):
            self.b.on_packet(flow, data, ttl_of(ttl - len(route)), (A.address, flow))
        elif self.answers(route[ttl - 1]):
            error = struct.pack("=IBBB13x", 113, 2, 11, 0) + socket.inet_aton(route[ttl - 1])
            ancillary = [(socket.IPPROTO_IP, kernel.IP_RECVERR, error)]
            assert self.a.on_error(flow, data[: self.quoted_bytes], ancillary, address)

    def run(self, duration_s):
        """Return every path that was published meanwhile."""
        published = set()
        for _ in range(round(duration_s / 0.025)):
            self.now_s += 0.025
            self.a.tick(self.now_s)
            published.update(self.a.hops("b"))
        return published - {None}

    @property
    def paths(self):
        return set(self.a.hops("b"))


@pytest.fixture
def network(monkeypatch):
    return Network(monkeypatch)


@pytest.mark.parametrize("quoted_bytes", [0, 1000])
@pytest.mark.parametrize("route", [(), OLD])
def test_all_flows_are_traced(network, route, quoted_bytes):
    network.route, network.quoted_bytes = lambda flow: route, quoted_bytes
    assert network.run(1) == network.paths == {route}


@pytest.mark.parametrize("packets", range(1, 9))
def test_route_change_in_the_middle_of_a_trace_never_joins_two_paths(network, packets):
    network.route = lambda flow: OLD if sum(f == flow for f, _ in network.requests) <= packets else NEW
    assert network.run(4) <= {OLD, NEW}
    assert network.paths == {NEW}


@pytest.mark.parametrize("seed", range(5))
def test_heavy_loss_and_a_route_change_leave_gaps_but_no_false_path(network, seed):
    chooser = random.Random(seed)
    network.lost = lambda ttl: chooser.random() < 0.4
    published = network.run(0.5 + seed)
    network.route = lambda flow: NEW
    published |= network.run(60)
    for hops in published:
        assert len(hops) == 3
        assert set(hops) <= {"", *OLD} or set(hops) <= {"", *NEW}
    assert NEW in network.paths


def test_silent_router_is_a_gap(network):
    network.answers = lambda router: router != OLD[1]
    assert network.run(5) == {(OLD[0], "", OLD[2])}


def test_router_that_is_replaced_by_a_silent_one_is_dropped(network):
    network.run(1)
    network.answers = lambda router: router != OLD[1]
    network.run(90)
    assert network.paths == {(OLD[0], "", OLD[2])}


def test_rate_limited_routers_are_filled_in_over_time(network):
    answered_s = {}

    def once_per_second(router):
        if allowed := network.now_s - answered_s.get(router, -1) >= 1:
            answered_s[router] = network.now_s
        return allowed

    network.answers = once_per_second
    published = network.run(120)
    assert all(set(hops) <= {"", *OLD} and len(hops) == 3 for hops in published)
    assert network.paths == {OLD}


def test_dead_link_keeps_the_path_that_locates_it(network):
    network.run(1)
    network.lost = lambda ttl: ttl > 1
    assert network.run(60) == network.paths == {OLD}


def test_flow_that_never_got_through_has_the_start_of_its_path(network):
    network.lost = lambda ttl: ttl > 2 and network.requests[-1][0] == 0
    network.run(20)
    assert network.a.hops("b")[0] == (*OLD[:2], "")


@pytest.mark.parametrize("trigger", ["rotation", "request", "netlink", "ttl"])
def test_changed_route_is_traced_again(network, monkeypatch, trigger):
    if trigger != "rotation":
        monkeypatch.setattr("keepstep.monitor.network.paths.tracer.ROTATION_INTERVAL_S", 1000)
    network.a.on_probe("b", 0, ttl_of(61))
    network.run(MIN_RECHECK_INTERVAL_S)
    network.route = lambda flow: NEW
    network.a.on_probe("b", 0, ttl_of(59 if trigger == "ttl" else 61))
    network.local_change = trigger == "netlink"
    network.a.retrace(["b"] if trigger == "request" else [])
    network.run(1.25)  # less than one turn of the rotation
    assert network.paths == {NEW}


def test_unchanged_path_stays_published_while_it_is_checked(network):
    network.run(1)
    network.a.set_peers([B])
    network.a.retrace(["b", "unknown"])
    for _ in range(40):
        network.run(0.025)
        assert network.paths == {OLD}


def test_restarted_and_removed_peers_lose_their_paths(network):
    network.run(1)
    network.a.set_peers([ProberEndpoint("b", 7, B.address, B.ports)])
    assert network.run(1) == set()
    network.a.set_peers([])
    network.requests.clear()
    network.run(5)
    assert network.requests == []


def test_packet_rate_is_bounded_and_low_when_nothing_changes(network):
    network.run(1)
    network.requests.clear()
    network.run(10)
    assert len(network.requests) <= 10 * 20
    network.a.set_peers(ProberEndpoint(f"p{n}", n, f"10.8.0.{n}", B.ports) for n in range(16))
    network.requests.clear()
    network.run(1)
    assert len(network.requests) <= MAX_PACKETS_PER_S


def test_damaged_replayed_and_foreign_packets_get_no_echo(network):
    network.lost = lambda ttl: True
    network.run(0.025)
    flow, data = network.requests[0]
    source = (A.address, flow)
    assert not network.b.on_packet(flow, data[:-1], ttl_of(61), source)
    assert not network.b.on_packet(flow, data[:5] + b"\x3f" + data[6:], ttl_of(61), source)
    assert not network.b.on_packet(flow, data, ttl_of(61), ("10.7.7.7", flow))
    assert not network.b.on_packet(flow + 1, data, ttl_of(61), (A.address, flow + 1))
    assert network.b.on_packet(flow, data, ttl_of(61), source)
    assert not network.b.on_packet(flow, data, ttl_of(61), source)
    assert network.echoes == 1
