"""The exchange from which ranks learn their replica sets."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from keepstep.core.replicas.comparison import ReplicaEntry, ReplicaKind
from keepstep.transparent.tensors import peers as peers_module
from keepstep.transparent.tensors.peers import Peers
from keepstep.worker.groups.store import AgentStore, StoreAborted
from tests.support.local_store import LocalStore

REGIONS = 4 * 723  # a 70B model with AdamW


@pytest.fixture(autouse=True)
def regions_are_tables(monkeypatch):
    monkeypatch.setattr(peers_module, "table_of", lambda table: table)


def table(shard, regions=REGIONS):
    return {
        f"t{index}": ReplicaEntry(hash((shard, index)), 64, ReplicaKind.SYNCHRONIZED)
        for index in range(regions)
    }


class Ranks:
    """Ranks of equal structure, as with a library that shards plain tensors."""

    def __init__(self, tables):
        self.tables = tables
        self.server = LocalStore()
        self.lines = []
        self.machine = SimpleNamespace(step_count=0)
        self.sessions = [
            SimpleNamespace(
                rank=rank,
                world_size=len(tables),
                live=True,
                store=self.server.client(),
                groups=SimpleNamespace(warming_up=False),
                machine=self.machine,
                is_changing_generation=False,
                log=self.lines.append,
            )
            for rank in range(len(tables))
        ]
        self.peers = [Peers(session) for session in self.sessions]

    def train(self, steps, absent=()):
        for _ in range(steps):
            for rank, peers in enumerate(self.peers):
                if rank not in absent:
                    peers.poll()
                    peers.contribute(SimpleNamespace(regions=self.tables[rank]), 0)
            self.machine.step_count += 1
        return self

    def sets(self):
        return sorted({tuple(peers.own["ranks"]) for peers in self.peers})


def reject(*arguments):
    raise StoreAborted("the store is full")


@pytest.mark.parametrize("shards", [1, 2, 8])
def test_traffic_does_not_grow_with_the_model(shards):
    ranks = Ranks([table(rank % shards) for rank in range(8)]).train(2)
    assert ranks.sets() == [tuple(range(shard, 8, shards)) for shard in range(shards)]
    assert ranks.server.traffic_bytes < 8 * 5000


@pytest.mark.parametrize("name", ["t0", "t1500", f"t{REGIONS - 1}"])
def test_one_differing_tensor_splits_two_ranks(name):
    assert Ranks([table(0), table(0) | {name: table(1)[name]}]).train(2).sets() == [(0,), (1,)]


def test_corrupted_rank_stays_with_the_replicas_that_can_outvote_it():
    tables = [table(rank % 2) for rank in range(6)]
    tables[0]["t9"] = table(2)["t9"]
    assert Ranks(tables).train(2).sets() == [(0, 2, 4), (1, 3, 5)]


def test_ranks_with_state_for_different_parameters_are_split():
    tables = [table(rank, 100) | {f"state {rank}": table(0, 1)["t0"]} for rank in range(3)]
    assert Ranks(tables).train(2).sets() == [(0,), (1,), (2,)]


def test_rank_without_a_replica_names_what_differs():
    assert Ranks([table(0, 1), table(1, 1)]).train(2).peers[0].split_by() == ["t0"]


def test_only_the_sets_stay_in_the_store():
    assert Ranks([table(0, 2)] * 4).train(2).server.key_count() == 1


def test_incomplete_attempts_leave_no_keys():
    assert Ranks([table(0, 2)] * 4).train(10, absent={0}).server.key_count() == 0


def test_one_survivor_publishes_the_sets():
    ranks = Ranks([table(rank, 2) for rank in range(64)]).train(2)
    server = LocalStore()
    replacement = Peers(ranks.sessions[0])
    for peers in [replacement, *ranks.peers[1:]]:
        peers.publish(server.client())
    replacement.adopt(server.client())
    assert replacement.own == ranks.peers[0].own
    assert server.traffic_bytes < 8 * len(replacement.export())


def test_store_error_without_a_recovery_is_reported_once(monkeypatch):
    monkeypatch.setattr(AgentStore, "gather", reject)
    ranks = Ranks([table(0, 2)] * 2).train(10)
    [line] = ranks.lines
    assert "the store is full" in line
    assert ranks.peers[0].why_unknown()
    assert "the store is full" in ranks.peers[1].why_unknown()


def test_attempt_that_a_recovery_interrupts_is_repeated_silently(monkeypatch):
    ranks = Ranks([table(0, 2)] * 2)
    ranks.sessions[1].is_changing_generation = True
    with monkeypatch.context() as patch:
        patch.setattr(AgentStore, "gather", reject)
        ranks.train(1)
    assert ranks.train(2).sets() == [(0, 1)]
    assert not ranks.lines
    assert ranks.peers[1].why_unknown() is None


def test_summary_that_a_restarted_agent_has_lost_is_unknown():
    ranks = Ranks([table(0, regions=4)] * 2).train(2)
    first = ranks.peers[0]
    first.collect()
    results = []
    for reconnects in (0, 1, 1):
        ranks.machine.step_count += 1
        first.announce({"contents": []})
        ranks.sessions[0].store.reconnects = reconnects
        ranks.machine.step_count += 1
        results.append(first.collect())
    assert results == [(1, None), None, (1, None)]
