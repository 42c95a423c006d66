"""Switch inference, and paths from traces and topology files."""

import random

import pytest

from keepstep.core.network.findings import Device
from keepstep.monitor.network.messages import REPORT_LAG
from keepstep.monitor.network.paths import resolver as resolver_module
from keepstep.monitor.network.paths.resolver import RETENTION_WINDOWS, PathResolver
from keepstep.monitor.network.paths.topology import read_topology
from keepstep.monitor.network.roster import choose_peers
from tests.support.traced_networks import Clos, edited, reports

SLURM = "SwitchName=a Nodes=h[0-1]\nSwitchName=b Nodes=h[2-3]\nSwitchName=top Switches=a,b\n"


@pytest.fixture
def topology(tmp_path):
    def read(text):
        (tmp_path / "t.conf").write_text(text)
        return read_topology(tmp_path / "t.conf")

    return read


def resolved(traces, topology=None):
    resolver = PathResolver(topology)
    resolver.update(reports(traces))
    return resolver


def between(resolver, source, target, flow=0):
    return [link.target.name for link in resolver.path(source, target, flow)[:-1]]


def matches(resolver, network, traces):
    """Return the pairs (true switch, inferred switch) on all complete paths."""
    found = set()
    for pair in traces:
        for flow, path in enumerate(resolver.paths(*pair)):
            route = network.route(*pair, flow)
            if path and len(path) == len(route) + 1:
                stops = zip(route, path, strict=False)
                found |= {(true, link.target) for (true, _), link in stops if link.target.kind == "switch"}
    return found


def assert_no_merge(found):
    assert found
    assert len({inferred for _, inferred in found}) == len(found)


def assert_exact(resolver, network, traces):
    assert all(all(resolver.paths(*pair)) for pair in traces)
    assert not any(link.target.kind == "group" for link in resolver.links())
    found = matches(resolver, network, traces)
    assert_no_merge(found)
    assert len({true for true, _ in found}) == len(found)


@pytest.mark.parametrize(
    "options",
    [
        {"prefix": 0},
        {"cables": 2},
        {"leaves": 2},
        {"leaves": 2, "cables": 2, "prefix": 30},
        {"leaves": 2, "per_leaf": 1},
        {"loopback": "ls"},
        {"loopback": "s"},
        {"pods": 3, "leaves": 2, "per_leaf": 1, "prefix": 0},
        {"pods": 3, "leaves": 2, "per_leaf": 1, "loopback": "lsc"},
        {"pods": 3, "leaves": 2, "per_leaf": 1, "loopback": "c"},
    ],
    ids=str,
)
def test_switches_are_inferred_exactly(options):
    network = Clos(**options)
    traces = network.traces()
    assert_exact(resolved(traces), network, traces)


@pytest.mark.slow
@pytest.mark.parametrize("loopback", ["", "l", "s", "c", "ls", "sc", "lsc"])
@pytest.mark.parametrize("share", [0.03, 0.3, 1])
def test_incomplete_traces_never_merge_switches(loopback, share):
    network = Clos(leaves=2, pods=2, loopback=loopback)
    chooser = random.Random(1)
    traces = edited(
        network.traces(),
        lambda hops: tuple(h * (chooser.random() > 0.2) for h in hops) if chooser.random() < share else None,
    )
    assert_no_merge(matches(resolved(traces), network, traces))


def test_traces_of_one_host_do_not_merge_spines_in_front_of_a_loopback():
    network = Clos(loopback="ls")
    traces = network.traces([("h0", host) for host in network.hosts[1:]])
    assert_exact(resolved(traces), network, traces)


def test_trace_that_joins_two_routes_is_not_used():
    network = Clos()
    traces = network.traces()
    flows = traces["h0", "h2"]
    other = next(hops for hops in flows if hops[1] != flows[0][1])
    flows[0] = (*flows[0][:2], other[2])
    resolver = resolved(traces)
    assert resolver.path("h0", "h2", 0) is None
    assert_no_merge(matches(resolver, network, traces))


@pytest.mark.parametrize("loopback", ["", "ls"])
def test_anycast_gateway_does_not_merge_switches(loopback):
    network = Clos(loopback=loopback)
    traces = edited(network.traces(), lambda hops: ("10.9.9.9", *hops[1:]))
    assert_exact(resolved(traces), network, traces)


def test_spines_are_a_group_if_leaves_answer_from_the_interface_of_the_way_back():
    traces = Clos(spines=3).traces()
    chooser = random.Random(1)
    for flows in traces.values():
        last = [hops[-1] for hops in flows]
        flows[:] = [(*hops[:-1], chooser.choice(last)) for hops in flows]
    _, up, down, _ = resolved(traces).path("h0", "h2", 0)
    assert up.target.kind == "group"
    assert (up.port, down.port) == (traces["h0", "h2"][0][1], "")


def test_host_with_two_first_hops_is_attached_to_a_group():
    traces = Clos().traces()
    traces["h0", "h2"][0] = ("10.9.9.9", "", "")
    assert resolved(traces).path("h0", "h2", 1)[0].target.kind == "group"


@pytest.mark.parametrize("silent", [0, 1, 2])
def test_missing_answer_is_filled_in_from_other_traces(silent):
    traces = Clos().traces()
    expected = resolved(traces).path("h0", "h2", 0)
    traces["h0", "h2"][0] = tuple(hop * (n != silent) for n, hop in enumerate(traces["h0", "h2"][0]))
    assert resolved(traces).path("h0", "h2", 0) == expected


def test_silent_tier_becomes_a_group():
    traces = edited(Clos().traces(), lambda hops: (hops[0], "", hops[2]) if len(hops) == 3 else hops)
    path = resolved(traces).path("h0", "h2", 0)
    assert [link.target.kind for link in path] == ["switch", "group", "switch", "host"]


@pytest.mark.parametrize("hops", [(), ("", "", "")])
def test_network_without_answering_routers_is_one_group(hops):
    resolver = resolved(edited(Clos().traces(), lambda _: hops))
    assert [link.target for link in resolver.path("h0", "h2", 0)] == [
        Device("network", "group"),
        Device("h2", "host"),
    ]


def test_parallel_cables_are_different_links():
    resolver = resolved(Clos(leaves=2, spines=2, cables=2).traces())
    assert len(resolver.links()) == 2 * (4 + 2 * 2 * 2)


def test_names_stay_when_more_addresses_turn_up():
    network = Clos()
    traces = network.traces()
    few = {pair: flows for pair, flows in traces.items() if not {"h0", "h1", "h2"} & set(pair)}
    resolver = resolved(few)
    before = resolver.paths("h4", "h6")
    resolver.update(reports(traces))
    assert resolver.paths("h4", "h6") == before


def test_changed_route_is_withheld_until_the_counts_belong_to_it():
    traces = Clos().traces()
    resolver = resolved(traces)
    flows = traces["h0", "h2"]
    other = next(flow for flow, hops in enumerate(flows) if hops != flows[0])
    assert resolver.retrace("h1") == ()
    flows[0] = flows[other]
    resolver.update(reports(traces))
    assert "h2" in resolver.retrace("h1")
    assert "h0" not in resolver.retrace("h1")
    for _ in range(REPORT_LAG):
        assert resolver.path("h0", "h2", 0) is None
        assert resolver.path("h0", "h2", other) is not None
        resolver.update(reports(traces))
    assert resolver.path("h0", "h2", 0) == resolver.path("h0", "h2", other)
    assert resolver.retrace("h1") == ()


def test_departed_hosts_are_forgotten():
    resolver = resolved(Clos().traces())
    resolver.update({})
    assert resolver.links()
    for _ in range(RETENTION_WINDOWS):
        resolver.update({})
    assert resolver.links() == set()


@pytest.mark.slow
def test_sparse_mesh_is_inferred_and_unchanged_traces_cause_no_work(monkeypatch):
    network = Clos(leaves=8, spines=4, per_leaf=8)
    traces = network.traces([(a, b) for a, peers in choose_peers(network.hosts).items() for b in peers])
    resolver = resolved(traces)
    assert_exact(resolver, network, traces)
    before = {pair: resolver.paths(*pair) for pair in traces}
    monkeypatch.setattr(resolver_module, "infer", None)
    resolver.update(reports(traces))
    assert all(resolver.paths(*pair) is paths for pair, paths in before.items())


@pytest.mark.parametrize("hops", [None, (), ("", "")])
def test_file_gives_the_path_when_traces_do_not(topology, hops):
    resolver = resolved(edited(Clos(leaves=2).traces(), lambda _: hops), topology(SLURM))
    assert between(resolver, "h0", "h2") == ["a", "top", "b"]
    assert resolver.warnings() == ()


def test_slurm_file_names_the_leaves_and_traces_tell_the_spines_apart(topology):
    resolver = resolved(Clos(leaves=2).traces(), topology(SLURM))
    routes = [between(resolver, "h0", "h2", flow) for flow in range(16)]
    assert {(first, last) for first, _, last in routes} == {("a", "b")}
    assert len({spine for _, spine, _ in routes}) == 2


def test_declared_leaves_below_one_router_are_kept(topology):
    resolver = resolved(edited(Clos(leaves=2).traces(), lambda _: ("10.0.0.1",)), topology(SLURM))
    assert between(resolver, "h0", "h2") == ["a", "switch-10.0.0.1", "b"]


def test_file_that_is_coarser_than_the_network_does_not_merge_switches(topology):
    network = Clos(leaves=2)
    traces = network.traces()
    assert_exact(resolved(traces, topology("SwitchName=all Nodes=h[0-3]")), network, traces)


def test_one_declared_address_names_the_whole_switch(topology):
    network = Clos()
    spine, address = network.route("h0", "h2", 0)[1]
    traces = network.traces()
    resolver = resolved(traces, topology(f"switch a hosts=h0\nswitch top addresses={address}"))
    assert [found.name for true, found in matches(resolver, network, traces) if true == spine] == ["top"]


def test_unlisted_and_unconnected_hosts_cause_warnings(topology):
    resolver = resolved(Clos().traces(), topology("switch a hosts=h0\nswitch b hosts=h2"))
    missing, unconnected = resolver.warnings()
    assert "does not list h1, h3, h4, h5, h6 and 1 more" in missing
    assert "no route between h0 and h2" in unconnected
    assert resolver.path("h1", "h7", 0)


def test_complete_tree_needs_no_tracing_unless_a_host_is_unlisted(topology):
    resolver = resolved(
        Clos(leaves=3).traces(), topology("switch a hosts=h[0-1]\nswitch b hosts=h[2-3]\nlink a b")
    )
    assert resolver.needs_tracing
    for _ in range(RETENTION_WINDOWS):
        resolver.update(reports(edited(Clos(leaves=2).traces(), lambda _: None)))
    assert not resolver.needs_tracing
    assert between(resolver, "h0", "h2") == ["a", "b"]
