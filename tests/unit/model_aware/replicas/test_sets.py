"""The exchange from which model-aware ranks learn their replica sets."""

from __future__ import annotations

from keepstep.core.replicas.comparison import ReplicaEntry, ReplicaKind, encode
from keepstep.model_aware.collectives import ddp
from keepstep.model_aware.replicas.sets import ReplicaSets
from tests.support.local_store import LocalStore

RANKS = 32


def table(stage):
    return {f"t{index}": ReplicaEntry(hash((stage, index)), 64, ReplicaKind.TRAINED) for index in range(723)}


def derive_two_stages(server):
    ranks = [ReplicaSets() for _ in range(RANKS)]
    for rank, sets in enumerate(ranks):
        sets.contribute(server.client(), rank, "shard", table(rank % 2))
    for sets in ranks:
        sets.derive(server.client(), RANKS, 1 << 20, "auto")
    assert ranks[-1].of(1).ranks == tuple(range(1, RANKS, 2))


def test_equal_tables_are_sent_once():
    derive_two_stages(server := LocalStore())
    assert server.traffic_bytes < RANKS / 2 * len(encode(table(0)))


def test_tables_are_deleted():
    derive_two_stages(server := LocalStore())
    assert server.key_count() == 2


def test_one_survivor_publishes_the_sets_and_bucket_layouts(monkeypatch):
    monkeypatch.setattr(ddp, "known_layouts", lambda: {"ddp/0": [list(range(10_000))]})
    server = LocalStore()
    survivor = ReplicaSets()
    survivor.encoded = str(list(range(10_000))).encode()
    for _ in range(RANKS):
        survivor.publish(server.client())
        ddp.publish_layouts(server.client())
    replacement = ReplicaSets()
    replacement.adopt(server.client())
    assert replacement.encoded == survivor.encoded
    assert server.traffic_bytes < 5 * len(survivor.encoded)
