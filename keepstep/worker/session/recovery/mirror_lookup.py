"""Find the mirrors of a worker's rank before it votes, and rebuild the rank from one. For both modes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from keepstep import clock
from keepstep.core.types import Course, Lineage
from keepstep.errors import KeepstepError, ProtectionError
from keepstep.worker.mirror.rebuild import RebuildError, Rebuilt, reachable, rebuild
from keepstep.worker.mirror.shard.codec import CODEC
from keepstep.worker.mirror.shard.shard import Shard
from keepstep.worker.mirror.transport.client import MirrorReader
from keepstep.worker.session.recovery.mirror_assignment import MirrorAssignment
from keepstep.worker.session.session import Session
from keepstep.worker.session.store_errors import StoreErrorGuard
from keepstep.worker.session.timeouts import timeout_s

OUTAGE_POLL_S = 0.5


class MirrorLookup:
    """The mirrors that the worker found for the current vote. Runs on the training thread.

    Args:
        assignment: The worker's own mirror. With it, a worker that has state can go back to an earlier step.
        usable: Returns the lineages to which this worker could rebuild from a mirror.
    """

    def __init__(
        self,
        session: Session,
        assignment: MirrorAssignment | None = None,
        usable: Callable[[MirrorReader], Iterable[Lineage]] = reachable,
    ) -> None:
        self._session = session
        self._assignment = assignment
        self._usable = usable
        self._readers: list[MirrorReader] = []
        self._found: dict[Lineage, MirrorReader] = {}
        # By node; never voted again, or recovery would not end.
        self._failed: set[tuple[str, Lineage]] = set()
        self._owner = -1  # under whose rank they are stored
        self._awaits_stash = False
        session.on_abort.append(self.close)

    @property
    def is_own(self) -> bool:
        """Whether the mirrors of the last lookup are this rank's, and not those of a replica."""
        return self._owner == self._session.rank

    @property
    def owner(self) -> int:
        """The rank whose mirrors the last lookup has opened."""
        return self._owner

    def before_vote(self, replicas: Sequence[int] = (), *, awaits_stash: bool = False) -> None:
        """Set the lineages that the vote lists. Call before `Connected`.

        Args:
            replicas: The ranks whose stash to look for unless this rank has a mirror to itself. It is stored under
                the lowest.
            awaits_stash: A live replica may yet stash under this rank, so the lookup must not fence it.
        """
        session = self._session
        rank = self._session.rank
        self.close()
        self._awaits_stash = awaits_stash
        if not session.machine.needs_mirror or rank is None:
            mirrored = self.earlier_steps()
        elif session.directory.mirror_node(owner := session.directory.mirror_owner(rank)):
            # The replicas of a shared mirror also stash under its owner's rank.
            stashers = replicas if session.directory.mirror_sharers(owner) else ()
            self._look_up(owner, stashers)
            if not self._found:
                self._outlast_outage(owner, stashers)
            mirrored = tuple(self._found)
        elif replicas:
            self._look_up(min(replicas), replicas)
            mirrored = tuple(self._found)
        else:
            mirrored = self.earlier_steps()
        with session.lock:
            session.machine.mirrored = mirrored

    def earlier_steps(self) -> tuple[Lineage, ...]:
        """Return the lineages before its own that this worker's mirror has acknowledged."""
        own = self._assignment
        step = self._session.machine.step_count
        if own is None or not own.node:
            return ()
        return tuple(
            one for one in own.mirror.reachable if one.step < step and (own.node, one) not in self._failed
        )

    def reader_for(self, lineage: Lineage, *, prefers_mirror: bool = False) -> MirrorReader:
        """Return the mirror or stash that reaches `lineage`. Raises ProtectionError."""
        if not self._readers and (rank := self._session.rank) is not None:
            self._look_up(self._session.directory.mirror_owner(rank))
        if prefers_mirror and lineage in self._found:
            usable = (reader for reader in self._readers if (reader.node, lineage) not in self._failed)
            mirrors = (reader for reader in usable if lineage in reachable(reader))
            self._found[lineage] = next(mirrors, self._found[lineage])
        reader = self._found.get(lineage)
        if reader is None:
            self.reject(lineage)
            raise ProtectionError(f"no mirror reaches step {lineage.step}")
        return reader

    def rebuild(self, lineage: Lineage, shard: Shard, **options: Any) -> Rebuilt:
        """Rebuild `shard` in place. `options` are those of `rebuild`. Raises ProtectionError."""
        reader = self.reader_for(lineage)
        try:
            return rebuild(reader, lineage, shard, CODEC, **options)
        except RebuildError as error:
            self.reject(lineage)
            raise ProtectionError(f"cannot rebuild from the mirror on {reader.node}: {error}") from error

    def finish_reading(self) -> None:
        """Call once the rank has its state. The owner of a shared mirror waits here until no replica reads it.

        Its next step would replace the entries. It counts as a live replica by now, so if the wait fails or times out,
        the others can copy from it in the next generation.
        """
        session = self._session
        with session.lock:
            generation = session.machine.generation
            plan = session.machine.recovery_plan
            store = session.store
            rank = session.rank
        if generation is None or plan is None or store is None or rank is None:
            return
        with StoreErrorGuard(session, "a replica may not have finished reading the mirror").using(store):
            if session.directory.mirror_owner(rank) != rank:
                store.set(f"rebuilt/{rank}", b"1")
            for replica in session.directory.mirror_sharers(rank):
                if plan.courses[generation.ranks[replica]] is Course.REBUILD:
                    store.get_within(f"rebuilt/{replica}", timeout_s(session, "copy"))

    def reject(self, lineage: Lineage) -> None:
        """Never vote for `lineage` from this mirror again, unless a newer generation explains the failure."""
        if self._session.copying.is_set():
            return
        if (reader := self._found.get(lineage)) is not None:
            self._failed.add((reader.node, lineage))
        elif self._assignment is not None:
            self._failed.add((self._assignment.node, lineage))

    def close(self) -> None:
        """Close all connections, which aborts a rebuild. Thread-safe."""
        readers = self._readers
        self._readers = []
        self._found = {}
        for reader in readers:
            reader.close()

    def _outlast_outage(self, rank: int, replicas: Sequence[int]) -> None:
        """Look again once the mirror's node answers, because a vote without the mirror may roll the job back.

        The controller decides how long that node gets. When it gives the node up, it withdraws its address.
        """
        session = self._session
        node = session.directory.covering_node(rank)
        if any(reader.node == node for reader in self._readers):
            return
        deadline_s = clock.running_s() + timeout_s(session, "members")
        while session.mirrors.is_unreachable(node, rank):
            session.mirrors.warn(f"waiting for {node}, which holds the mirror of rank {rank}")
            if session.copying.wait(OUTAGE_POLL_S) or clock.running_s() > deadline_s:
                return
        self.close()
        self._look_up(rank, replicas)

    def _look_up(self, rank: int, replicas: Sequence[int] = ()) -> None:
        session = self._session
        is_writer = self._assignment is not None and bool(self._assignment.node)  # must not fence itself
        # Only the rank's own successor fences earlier writers, and a stash without a mirror has none.
        fences = (
            rank == session.rank
            and not (is_writer or self._awaits_stash)
            and not (replicas and not session.directory.mirror_node(rank))
        )
        generation = session.generation_number if fences else None
        self._owner = rank
        self._readers = session.mirrors.lookup(
            rank, generation, near=session.identity.node if replicas else "", replicas=replicas
        )
        found: dict[Lineage, MirrorReader] = {}
        for reader in self._readers:
            try:
                lineages = list(self._usable(reader))
            except KeepstepError as error:
                session.log(f"ignoring the mirror on {reader.node}: {error}")
                continue
            for lineage in lineages:
                if (reader.node, lineage) not in self._failed:
                    found.setdefault(lineage, reader)
        self._found = found
