"""Find out which ranks are replicas, and compare each snapshot's needs with one of them now and then.

The script declares nothing, so the sets come from checksums of the optimizers' tensors after the first update.
All exchanges go through the generation's store and never wait for another rank.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from keepstep.core.replicas.comparison import (
    ReplicaEntry,
    ReplicaKind,
    Table,
    decode_all,
    derive_sets,
    encode,
)
from keepstep.errors import ProtectionError
from keepstep.transparent.tensors import memory
from keepstep.transparent.tensors.layout import Region, StorageLayout
from keepstep.worker.session.rank_environment import ranks_per_node

if TYPE_CHECKING:
    from keepstep.worker.groups.store import AgentStore
    from keepstep.worker.session.session import Session

_CONTRIBUTE_INTERVAL = 4  # steps until the next attempt, if a failure has interrupted one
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
        self._updates_with_sets = 0
        self._published: tuple[AgentStore, int] | None = None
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
        if self._sets or store is None or step % _CONTRIBUTE_INTERVAL:
            return
        self._contributed = True
        # A first update may change nothing, if the learning rate starts at zero.
        table = {
            **table_of(layout.regions),
            "the gradient": ReplicaEntry(gradients_digest, 1, ReplicaKind.SYNCHRONIZED),
        }
        try:
            store.set(
                f"tensors/table/{step}/{session.rank}",
                self.structure.encode() + b" " + encode(table),
            )
            if store.add(f"tensors/arrived/{step}", 1) == session.world_size:
                store.set(_SETS, _derive(store.gather(f"tensors/table/{step}/", session.world_size, 0)))
        except (ProtectionError, TimeoutError):
            pass  # a recovery has begun

    def poll(self) -> None:
        """Learn the sets, which the commit barrier after `contribute` has made visible. Call once per update."""
        if self._contributed and not self._sets and (store := self._store()) is not None:
            try:
                self.adopt(store)
            except (ProtectionError, TimeoutError):
                pass
        self._updates_with_sets += bool(self._sets)

    def publish(self, store: AgentStore) -> None:
        if self._encoded:
            store.set(_SETS, self._encoded)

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
        try:
            store.set(_summary_key(self._session.rank, step), json.dumps({**summary, "step": step}))
            self._published = (store, step) if summary else None
        except (ProtectionError, TimeoutError):
            pass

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
        try:
            if neighbor is None or store is not self._store():
                return None
            summary = json.loads(store.get(key)) if store.check([key]) else None
        except (ProtectionError, TimeoutError):
            return None
        if summary is not None and summary["step"] == step:
            return (neighbor, summary) if len(summary) > 1 else None  # else it has skipped its capture
        # In a generation's first step, the replica may have announced to the previous one.
        return (neighbor, None) if step > self._store_since[1] else None


def _summary_key(rank: int | None, step: int) -> str:
    """Alternate between two keys, because a rank may announce the next step before its replica has collected."""
    return f"tensors/summary/{rank}/{step % 2}"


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
            sets.append({"shard": shard, "ranks": one.ranks, "split_by": one.split_by[:3]})
    return json.dumps(sets).encode()
