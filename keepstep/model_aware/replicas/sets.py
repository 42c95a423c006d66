"""Derive the job's replica sets from the ranks' first checksums, and pass them on to replacements."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import zlib

from keepstep.core.replicas.comparison import ReplicaKind, ReplicaSet, Table, decode_all, derive_sets, encode
from keepstep.worker.groups.store import DEFAULT_TIMEOUT_S, AgentStore

_SETS = "replicas/sets"
_DIGESTS = "replicas/digest/"
_DERIVE_S_PER_RANK = 0.25  # if all tables differ, one rank compares each tensor of each rank
# Trained state that differs between ranks (experts) is mirrored above this share of all trained state. A record
# is inexact if the rank dies during its update, but a mirror also holds everything that has a replica.
_MIRRORED_SHARE = {"off": 1.0, "auto": 1 / 8, "local": 1 / 8, "mirror": 0.0}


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
        data = encode(table)
        digest = hashlib.blake2b(data, digest_size=16).hexdigest()
        store.set_once(_table_key(digest), data)
        store.set(f"{_DIGESTS}{rank}", f"{shard} {digest}")

    def derive(self, store: AgentStore, world_size: int, per_rank_bytes: int, redundancy: str) -> None:
        """Learn the sets, one step after `contribute`. The first rank to arrive computes them for all."""
        if store.add("replicas/arrived", 1) == 1:
            encoded = b""
            try:
                encoded = _derive(store, world_size, per_rank_bytes, _MIRRORED_SHARE[redundancy])
            finally:
                store.set(_SETS, zlib.compress(encoded))
        timeout_s = DEFAULT_TIMEOUT_S + world_size * _DERIVE_S_PER_RANK
        self.encoded = zlib.decompress(store.get_within(_SETS, timeout_s))

    def publish(self, store: AgentStore) -> None:
        """Publish the sets to a new generation, before its rendezvous."""
        if self.encoded:
            store.set_once(_SETS, zlib.compress(self.encoded))

    def adopt(self, store: AgentStore) -> None:
        """Read the sets that the survivors published, after the rendezvous."""
        if store.check([_SETS]):
            self.encoded = zlib.decompress(store.get(_SETS))


def _table_key(digest: str) -> str:
    return f"replicas/table/{digest}"


def _derive(store: AgentStore, world_size: int, per_rank_bytes: int, mirrored_share: float) -> bytes:
    shards: dict[str, dict[int, str]] = {}  # the key of each rank's table
    for rank, contribution in enumerate(store.gather(_DIGESTS, world_size, 0)):
        shard, _, digest = contribution.decode().partition(" ")
        shards.setdefault(shard, {})[rank] = _table_key(digest)
    sets: list[ReplicaSet] = []
    for keys in shards.values():
        if len(keys) == 1:
            sets.append(ReplicaSet(tuple(keys)))
        elif len(distinct := set(keys.values())) > 1:
            tables = {key: store.get_within(key, 0) for key in distinct}
            decoded = decode_all({rank: tables[key] for rank, key in keys.items()})
            found = derive_sets(decoded, per_rank_bytes)
            if any(_trained_share(decoded[one.ranks[0]], one.per_rank) > mirrored_share for one in found):
                found = derive_sets(decoded, 0)
            sets += found
    store.delete_gathered(_DIGESTS, world_size)
    store.delete_set_once({key for keys in shards.values() for key in keys.values()})
    rows = [dataclasses.astuple(dataclasses.replace(one, split_by=one.split_by[:3])) for one in sets]
    return json.dumps(rows).encode() if rows else b""


def _trained_share(table: Table, names: tuple[str, ...]) -> float:
    """Return the share of the trained bytes that belongs to `names`."""
    trained = {name: one.bytes for name, one in table.items() if one.kind >= ReplicaKind.TRAINED}
    return sum(trained.get(name, 0) for name in names) / max(1, sum(trained.values()))
