"""Derive the job's replica sets from the ranks' first checksums, and pass them on to replacements."""

from __future__ import annotations

import dataclasses
import json

from keepstep.core.replicas.comparison import ReplicaKind, ReplicaSet, Table, decode_all, derive_sets, encode
from keepstep.worker.groups.store import AgentStore

_SETS = "replicas/sets"
# Trained state that differs between ranks (experts) is mirrored above this share of all trained state. A record
# is inexact if the rank dies during its update, but a mirror also holds everything that has a replica.
_MIRRORED_SHARE = {"off": 1.0, "auto": 1 / 8, "mirror": 0.0}


class ReplicaSets:
    """All replica sets that do not simply follow from parameter names, shapes and mesh coordinates."""

    def __init__(self) -> None:
        self.encoded = b""

    def of(self, rank: int) -> ReplicaSet | None:
        """Return the set of `rank`, or None if it has replicas and all ranks with its structure are equal."""
        for fields in json.loads(self.encoded or b"[]"):
            if rank in fields[0]:
                return ReplicaSet(*map(tuple, fields))
        return None

    @staticmethod
    def contribute(store: AgentStore, rank: int, shard: str, table: Table) -> None:
        """Publish this rank's checksums. The next commit barrier makes them visible to all ranks."""
        store.set(f"replicas/table/{rank}", shard.encode() + b" " + encode(table))

    def derive(self, store: AgentStore, world_size: int, per_rank_bytes: int, redundancy: str) -> None:
        """Learn the sets, one step after `contribute`. The first rank to arrive computes them for all."""
        if store.add("replicas/arrived", 1) == 1:
            encoded = b""
            try:
                encoded = _derive(store, world_size, per_rank_bytes, _MIRRORED_SHARE[redundancy])
            finally:
                store.set(_SETS, encoded)
        self.encoded = store.get(_SETS)

    def publish(self, store: AgentStore) -> None:
        """Publish the sets to a new generation, before its rendezvous."""
        if self.encoded:
            store.set(_SETS, self.encoded)

    def adopt(self, store: AgentStore) -> None:
        """Read the sets that the survivors published, after the rendezvous."""
        if store.check([_SETS]):
            self.encoded = store.get(_SETS)


def _derive(store: AgentStore, world_size: int, per_rank_bytes: int, mirrored_share: float) -> bytes:
    shards: dict[bytes, dict[int, bytes]] = {}
    for rank in range(world_size):
        shard, _, table = store.get_within(f"replicas/table/{rank}", 0).partition(b" ")
        shards.setdefault(shard, {})[rank] = table
    sets: list[ReplicaSet] = []
    for tables in shards.values():
        if len(tables) == 1:
            sets.append(ReplicaSet(tuple(tables)))
        elif len(set(tables.values())) > 1:
            decoded = decode_all(tables)
            found = derive_sets(decoded, per_rank_bytes)
            if any(_trained_share(decoded[one.ranks[0]], one.per_rank) > mirrored_share for one in found):
                found = derive_sets(decoded, 0)
            sets += found
    rows = [dataclasses.astuple(dataclasses.replace(one, split_by=one.split_by[:3])) for one in sets]
    return json.dumps(rows).encode() if rows else b""


def _trained_share(table: Table, names: tuple[str, ...]) -> float:
    """Return the share of the trained bytes that belongs to `names`."""
    trained = {name: one.bytes for name, one in table.items() if one.kind >= ReplicaKind.TRAINED}
    return sum(trained.get(name, 0) for name in names) / max(1, sum(trained.values()))
