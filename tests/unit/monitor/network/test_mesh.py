"""The probe mesh."""

import pytest

from keepstep.monitor.network.roster import choose_peers


def names(count):
    return [f"node{number:04}" for number in range(count)]


def hops_to_farthest(peers, start):
    seen, frontier, hops = {start}, {start}, 0
    while frontier := {peer for host in frontier for peer in peers[host]} - seen:
        seen |= frontier
        hops += 1
    assert seen == set(peers)
    return hops


@pytest.mark.parametrize("count", [1, 2, 9, 10, 33, 1024])
def test_mesh_is_symmetric_connected_and_shallow_with_bounded_degree(count):
    peers = choose_peers(names(count))
    for host, others in peers.items():
        assert min(count - 1, 3) <= len(set(others)) == len(others) <= 8
        assert all(other != host and host in peers[other] for other in others)
    assert max(hops_to_farthest(peers, host) for host in names(count)[:20]) <= 6


def test_mesh_does_not_depend_on_order_or_repetition():
    assert choose_peers(names(50)) == choose_peers(names(50)[::-1] * 2)
    assert choose_peers([]) == {}


def test_joining_host_only_affects_its_peers():
    before, after = choose_peers(names(200)), choose_peers([*names(200), "new"])
    assert {host for host in before if before[host] != after[host]} == set(after["new"])
