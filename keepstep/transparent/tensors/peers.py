"""Find out which ranks are replicas, and compare each snapshot's needs with one of them now and then.

The script declares nothing, so the sets come from checksums of the optimizers' tensors after the first update.
All exchanges go through the generation's store and never wait for another rank.
"""

from __future__ import annotations

import hashlib
import json
import zlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from keepstep.core.replicas.comparison import (
    ReplicaEntry,
    ReplicaKind,
    Table,
    decode_all,
    derive_sets,
    encode,
    list_names,
)
from keepstep.transparent.tensors.storages import memory
from keepstep.transparent.tensors.storages.layout import Region, StorageLayout
from keepstep.worker.session.rank_environment import ranks_per_node
from keepstep.worker.session.store_errors import StoreErrorGuard

if TYPE_CHECKING:
    from keepstep.worker.groups.store import AgentStore
    from keepstep.worker.session.session import Session

_CONTRIBUTE_INTERVAL = 4  # steps between attempts, after one at each of the job's first steps
_UPDATES_PER_ATTEMPT = 2  # one to contribute, and one to learn the result
# One rank reads all contributions, so each has only a digest per bucket of tensors. A single digest would not
# tell a replica with a corrupted tensor from a rank with another shard.
_BUCKETS = 32
_BUCKET_MARK = "#"
_COMPARE_STEP, _COMPARE_INTERVAL = 3, 7  # odd, so that optimizers that step in turn are all covered
_MAX_PEERS = 8
_SETS = "tensors/sets"


def table_of(regions: Sequence[Region]) -> Table:
    """Return the regions' checksums, for a comparison between ranks."""
    sums = memory.sums_of([region.data for region in regions])
    pairs = zip(regions, sums, strict=True)
    return {
        region.name: ReplicaEntry(value, region.data.numel(), ReplicaKind.SYNCHRONIZED)
        for region, value in pairs
    }


class Peers:
    """The replica sets, as far as this worker knows them.

    Attributes:
        structure: Identifies this rank's shard by shapes and mesh coordinates, once it has had a commit point.
    """

    def __init__(self, session: Session) -> None:
        self.structure = ""
        self._session = session
        self._encoded = b""
        self._sets: list[dict[str, Any]] = []  # each with "shard", "ranks" and "split_by"
        self._own: tuple[int | None, dict[str, Any] | None] = (None, None)
        self._contributed = False
        self._buckets: dict[str, list[str]] = {}
        self._opened_attempt: tuple[AgentStore, int] | None = None  # with its step, if this rank was first
        self._updates_without_sets = 0
        self._sets_errors = StoreErrorGuard(session, "the ranks cannot find their replicas")
        self._summary_errors = StoreErrorGuard(session, "snapshots are not compared with a replica's")
        self._updates_with_sets = 0
        self._published: tuple[AgentStore, int] | None = None
        self._reconnects = 0  # of the store, at the previous comparison
        self._store_since: tuple[AgentStore | None, int] = (None, 0)  # and the step of its first commit point

    @property
    def own(self) -> dict[str, Any] | None:
        """This rank's set, or None while the sets are unknown."""
        rank = self._session.rank
        if self._own[0] != rank or self._own[1] is None:
            self._own = (rank, next((one for one in self._sets if rank in one["ranks"]), None))
        return self._own[1]

    @property
    def is_alone(self) -> bool:
        """Whether this rank is known to have no replica."""
        return self.own is not None and len(self.own["ranks"]) == 1

    @property
    def are_in_snapshot(self) -> bool:
        """Whether the last committed snapshot is known to hold the sets. It was taken before its update."""
        return self._updates_with_sets > 1

    def why_unknown(self) -> str | None:
        """Return why the sets are unknown, or None if they are known or the first attempt is still running."""
        if self._sets or self._updates_without_sets < _UPDATES_PER_ATTEMPT:
            return None
        return self._sets_errors.reason or "the ranks have not completed their exchange of checksums"

    def split_by(self) -> list[str]:
        """Name state that separates this rank from others of its structure, as far as this worker knows it."""
        found = []
        for key in [] if self.own is None else self.own["split_by"]:
            if names := self._buckets.get(key):
                found.append(f"one of {list_names(names)}" if len(names) > 1 else names[0])
            elif not key.startswith(_BUCKET_MARK):
                found.append(key)
        return found

    def shard(self) -> str:
        own = self.own
        return self.structure if own is None else own["shard"]

    def shards(self) -> dict[int, str]:
        """Return every rank's shard, or nothing while the sets are unknown."""
        return {rank: one["shard"] for one in self._sets for rank in one["ranks"]}

    def _store(self) -> AgentStore | None:
        session = self._session
        return session.store if session.live and not session.groups.warming_up else None

    # ---- replica sets ---------------------------------------------------------------------------

    def contribute(self, layout: StorageLayout, gradients_digest: int) -> None:
        """Publish checksums after an update, if it is time. The last rank to do so derives the sets."""
        session, store = self._session, self._store()
        step = session.machine.step_count
        if self._sets or store is None or (step > _CONTRIBUTE_INTERVAL and step % _CONTRIBUTE_INTERVAL):
            return
        self._contributed = True
        checksums = table_of(layout.regions)
        self._buckets = _buckets(checksums)
        table = {bucket: _digest(checksums, names) for bucket, names in self._buckets.items()}
        # A first update may change nothing, if the learning rate starts at zero.
        table["the gradient"] = ReplicaEntry(gradients_digest, 1, ReplicaKind.SYNCHRONIZED)
        prefix = _attempt_prefix(step)
        with self._sets_errors.using(store):
            store.set(f"{prefix}{session.rank}", self.structure.encode() + b" " + encode(table))
            arrived = store.add(f"{prefix}arrived", 1)
            if arrived == 1:
                self._opened_attempt = (store, step)
            if arrived == session.world_size:
                store.set(_SETS, _derive(store.gather(prefix, session.world_size, 0)))

    def poll(self) -> None:
        """Learn the sets, which the commit barrier after `contribute` has made visible. Call once per update."""
        store = self._store()
        if store is not None and self._contributed:
            with self._sets_errors.using(store):
                self.adopt(store)
                self._delete_attempt(store)
        if self._sets:
            self._updates_with_sets += 1
        elif store is not None:
            self._updates_without_sets += 1

    def _delete_attempt(self, store: AgentStore) -> None:
        """Delete the keys of the previous step's attempt. Its first rank does, since there may be no last one."""
        if self._opened_attempt is None:
            return
        opened_in, step = self._opened_attempt
        self._opened_attempt = None
        if opened_in is store:
            prefix = _attempt_prefix(step)
            store.delete_gathered(prefix, self._session.world_size)
            store.delete_key(f"{prefix}arrived")

    def publish(self, store: AgentStore) -> None:
        """Pass the sets on to a new generation, before its rendezvous."""
        if self._encoded:
            store.set_once(_SETS, self._encoded)

    def adopt(self, store: AgentStore) -> None:
        if not self._sets and store.check([_SETS]):
            self.load(store.get(_SETS))

    def export(self) -> bytes:
        """Return the sets for `load`. Empty while they are unknown."""
        return self._encoded

    def load(self, encoded: bytes) -> None:
        self._encoded, self._sets = encoded, json.loads(encoded or b"[]")

    # ---- comparison with the next replica, or else with a peer ----------------------------------

    def _neighbor(self) -> int | None:
        if self.is_alone:
            return self._partner()
        ranks = [] if self.own is None else self.own["ranks"]
        return ranks[(ranks.index(self._session.rank) + 1) % len(ranks)] if len(ranks) > 1 else None

    def _stride(self) -> int:
        """Return the distance between ranks in the same place on successive nodes, or on the halves of the only one."""
        return max(1, min(ranks_per_node(), self._session.world_size // 2))

    def _partner(self) -> int | None:
        """Pair the ranks that have no replica. With an odd number of nodes, the last one uses its predecessor."""
        rank, stride = self._session.rank or 0, self._stride()
        partner = (
            rank - stride
            if rank // stride % 2 or rank + stride >= self._session.world_size
            else rank + stride
        )
        return partner if partner >= 0 else None

    def likely_holders(self) -> list[int]:
        """Return where to look for the tensors that this rank shares with its peer, beginning with these two."""
        rank, stride, partner = self._session.rank or 0, self._stride(), self._partner()
        alike = range(rank % stride, self._session.world_size, stride)
        return sorted(alike, key=lambda other: (other not in (rank, partner), abs(other - rank)))[:_MAX_PEERS]

    @property
    def node(self) -> str:
        return self._session.identity.node

    def is_as_safe_as_mirror(self, node: str | None) -> bool:
        """Return whether a copy on `node` survives the loss of this rank's node, or its mirror would not either."""
        if self._session.link.welcome.redundancy == "mirror":  # that survives the loss of all workers
            return False
        own = self.node
        return node is not None and (
            node != own or self._session.directory.mirror_node(self._session.rank or 0) == own
        )

    def is_due(self) -> bool:
        """Return whether every rank calls `announce` at this commit point."""
        return self._session.machine.step_count % _COMPARE_INTERVAL == _COMPARE_STEP and self.can_compare()

    def can_compare(self) -> bool:
        return self._store() is not None and not self.is_alone and self._neighbor() is not None

    def announce(self, summary: dict[str, Any]) -> None:
        """Publish a summary of this snapshot, or an empty one in its place. The commit barrier makes it visible to the other ranks."""
        store, step = self._store(), self._session.machine.step_count
        if store is None or self._neighbor() is None:
            return
        with self._summary_errors.using(store):
            store.set(_summary_key(self._session.rank, step), json.dumps({**summary, "step": step}))
            self._published = (store, step) if summary else None

    def collect(self) -> tuple[int, dict[str, Any] | None] | None:
        """Return a replica's rank and summary, one commit point after `announce`. Call at every commit point.

        The summary is None if the replica had nothing to announce. The result is None if that is not known.
        """
        now = self._session.machine.step_count
        if self._store_since[0] is not self._store():
            self._store_since = (self._store(), now)
        if self._published is None or self._published[1] == now:
            return None
        (store, step), self._published, neighbor = self._published, None, self._neighbor()
        key = _summary_key(neighbor, step)
        if neighbor is None or store is not self._store():
            return None
        with self._summary_errors.using(store):
            summary = json.loads(store.get(key)) if store.check([key]) else None
            may_be_lost = store.reconnects != self._reconnects
            self._reconnects = store.reconnects
            if summary is not None and summary["step"] == step:
                return (neighbor, summary) if len(summary) > 1 else None  # else it has skipped its capture
            # In a generation's first step, the replica may have announced to the previous one.
            if step > self._store_since[1] and not may_be_lost:
                return (neighbor, None)
        return None


def _summary_key(rank: int | None, step: int) -> str:
    """Alternate between two keys, because a rank may announce the next step before its replica has collected."""
    return f"tensors/summary/{rank}/{step % 2}"


def _attempt_prefix(step: int) -> str:
    return f"tensors/digests/{step}/"


def _buckets(names: Iterable[str]) -> dict[str, list[str]]:
    """Divide names by their hashes, so that ranks agree even if one has state that another lacks."""
    buckets: dict[str, list[str]] = {}
    for name in sorted(names):
        buckets.setdefault(f"{_BUCKET_MARK}{zlib.crc32(name.encode()) % _BUCKETS}", []).append(name)
    return buckets


def _digest(table: Table, names: Sequence[str]) -> ReplicaEntry:
    checksums = json.dumps({name: table[name].checksum for name in names})
    return ReplicaEntry(
        checksum=int.from_bytes(hashlib.blake2b(checksums.encode(), digest_size=8).digest()),
        bytes=sum(table[name].bytes for name in names),
        kind=ReplicaKind.SYNCHRONIZED,
    )


def _derive(contributions: tuple[bytes, ...]) -> bytes:
    by_structure: dict[str, dict[int, bytes]] = {}
    for rank, contribution in enumerate(contributions):
        prefix, _, table = contribution.partition(b" ")
        by_structure.setdefault(prefix.decode(), {})[rank] = table
    sets = []
    for structure, tables in by_structure.items():
        found = derive_sets(decode_all(tables), 0)
        for one in found:
            split = hashlib.blake2b(f"{structure} {one.ranks}".encode(), digest_size=16).hexdigest()
            shard = structure if len(found) == 1 else split
            # Every snapshot holds all sets, so each names only one example.
            sets.append({"shard": shard, "ranks": one.ranks, "split_by": one.split_by[:1]})
    return json.dumps(sets).encode()
