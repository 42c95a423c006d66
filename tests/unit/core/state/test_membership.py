"""The incrementally updated indexes of slots, workers and nodes agree with a full scan."""

from __future__ import annotations

from random import Random

import pytest

from keepstep.core.state.membership import Membership, WorkerStage
from keepstep.core.state.nodes import (
    NODE_RANK_LABEL,
    SPARE_LABEL,
    AgentConnectionState,
    NodeDirectory,
    NodeState,
)

NODES = ("n1", "n2", "n9", "n10", "n11")  # in natural order


def change(members: Membership, rng: Random) -> None:
    node, slot = rng.choice(NODES), rng.randrange(3)
    workers = list(members.workers.values())[-8:]
    match rng.randrange(10):
        case 0 | 1:
            members.offer(node, rng.randint(1, 3))
        case 2:
            members.withdraw(node)
        case 3:
            labels = rng.choice([{}, {}, dict([SPARE_LABEL]), {NODE_RANK_LABEL: str(rng.randrange(6))}])
            members.apply_labels(NodeState(name=node, labels=labels))
        case 4:
            members.count_failed_check(node, slot)
        case 5:
            members.quarantined ^= {(node, slot)}
        case 6:
            members.start(node, slot)
        case 7 if workers:
            members.set_warm_up_requested(rng.choice(workers), rng.random() < 0.5)
        case _ if workers:
            rng.choice(workers).stage = rng.choice([*WorkerStage, WorkerStage.EXITED, WorkerStage.EXITED])


def scan_free_slots(members: Membership) -> list[tuple[str, int]]:
    taken = {(worker.node, worker.slot) for worker in members.alive()}
    places = {(node, slot) for node, slots in members.slots.items() for slot in range(slots)}
    return sorted(
        places - taken - set(members.quarantined),
        key=lambda at: (
            members.for_spares(*at),
            members.failed_checks[at],
            at[0] in members.spare_nodes,
            members.ordinals.get(at[0], len(members.slots)),
            NODES.index(at[0]),
            at[1],
        ),
    )


@pytest.mark.parametrize("ranks_per_node", [0, 2])
def test_membership_indexes_match_a_full_scan(ranks_per_node: int) -> None:
    for seed in range(30):
        rng, members = Random(seed), Membership(ranks_per_node=ranks_per_node)
        for _ in range(60):
            earlier, expected = members.free_slots(), scan_free_slots(members)
            for _ in range(rng.randint(1, 3)):
                change(members, rng)
            assert members.free_slots() == scan_free_slots(members) and earlier == expected
            occupied = [node for node in NODES if node in members.slots and members.of_node(node)]
            assert list(members.occupied_nodes()) == occupied
            assert set(members.not_warming()) == {one for one in members.idle() if not one.warm_up_requested}
            even = dict.fromkeys(range(0, members.next_number, 2)).keys()
            assert members.inactive_among(even) == {one.number for one in members.inactive()} & even


def test_peer_directory_matches_a_full_scan_and_leaves_earlier_results_alone() -> None:
    rng, directory, nodes = Random(1), NodeDirectory(), dict[str, NodeState]()
    for _ in range(300):
        announced, expected = directory.peers(), dict(directory.peers())
        node = NodeState(
            name=rng.choice(NODES),
            peer=rng.choice(["", "a:1", "b:2"]),
            link=rng.choice([*AgentConnectionState]),
        )
        nodes[node.name] = node
        directory.changed(node)
        known = [nodes[name] for name in NODES if name in nodes and nodes[name].peer]
        assert directory.peers() == {
            one.name: one.peer for one in known if one.link is not AgentConnectionState.LOST
        }
        assert list(directory.connected_peers) == [
            one.name for one in known if one.link is AgentConnectionState.CONNECTED
        ]
        assert announced == expected


def test_nodes_whose_names_differ_only_in_leading_zeros_are_indexed_separately() -> None:
    members = Membership()
    for node in ("n1", "n01", "n001"):
        members.offer(node, 1)
    assert len(members.free_slots()) == 3
    members.start("n1", 0)
    assert members.free_slots() == [("n001", 0), ("n01", 0)]
