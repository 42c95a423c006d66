"""The mirrors on one node: opaque entries per rank, with admission by available memory and fencing of writers.

A mirror outlives its writer, so that the rank's successor can read and continue it. Any thread may call the
store. Its lock is never held while data is copied or memory is unmapped.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace

from keepstep.agent.mirrors.arena import Arena
from keepstep.agent.mirrors.buffers import BufferStore
from keepstep.core.text import size
from keepstep.errors import KeepstepError
from keepstep.system.host_memory import MAX_CHECK_INTERVAL_S, HostMemory, read_host_memory
from keepstep.wire.mirrors import MAX_ENTRIES, MirrorEntry, MirrorExtent, MirrorFile

# Shares of the headroom. Below the first, mirrors that their writers can rebuild are evicted. Below the second,
# so are those that may be the only copy of a failed rank's state.
EVICT_SHARE, EVICT_LAST_COPY_SHARE = 0.5, 0.25
_ENTRY_OVERHEAD_BYTES = 512


class RejectedError(KeepstepError):
    """The store did not perform a request. `refused` means that it lacks the memory."""

    def __init__(self, reason: str, *, refused: bool = False) -> None:
        super().__init__(reason)
        self.refused = refused


@dataclass(eq=False, slots=True)
class Value:
    """An entry and its memory."""

    entry: MirrorEntry
    generation: int
    arena: Arena
    extents: list[MirrorExtent]
    writing_pid: int | None = None  # the process that was granted the extents, until it has filled them
    checksums: bytes = b""
    users: int = 1  # the writer or the mirror, and each running download

    def views(self) -> Iterator[memoryview]:
        """Return the entry's bytes, in order."""
        return map(self.arena.view, self.extents)


@dataclass(eq=False, slots=True)
class StoredMirror:
    """One rank's entries, oldest first. `held_bytes` includes free extents and incomplete entries."""

    rank: int
    values: dict[str, Value] = field(default_factory=dict)
    arena: Arena = field(default_factory=Arena)
    reserved_bytes: int = 0
    held_bytes: int = 0
    peak_bytes: int = 0
    writer: MirrorHandle | None = None
    handles: int = 0


@dataclass(eq=False, slots=True)
class MirrorHandle:
    """One reader's or writer's access to a mirror.

    Attributes:
        revoked: Why it may no longer write.
        number: Identifies a writer to its further connections.
        pid: The writer's process, if it may map the mirror's memory.
        ordered_ticket: The writer's last change that followed all earlier ones.
    """

    mirror: StoredMirror
    generation: int
    entries: list[MirrorEntry]
    revoked: str = ""
    evicted: bool = False
    number: int = 0
    pid: int | None = None
    ordered_ticket: int = 0


class MirrorStore:
    """Holds the mirrors. Methods that take or return a handle raise RejectedError.

    Args:
        limit_bytes: The most that all mirrors together may reserve, or 0 for what the host allows.

    Attributes:
        buffers: The copies of data loaders' buffers, which get the memory that the mirrors leave.
    """

    def __init__(
        self, read_memory: Callable[[], HostMemory] = read_host_memory, limit_bytes: int = 0
    ) -> None:
        self.limit_bytes = limit_bytes
        self.buffers = BufferStore(self._room_for_buffers_bytes)
        self._check_interval_s = MAX_CHECK_INTERVAL_S
        self._read_memory = read_memory
        self._lock = threading.Lock()
        self._mirrors: dict[int, StoredMirror] = {}
        self._owners: dict[int, tuple[int, int]] = {}  # rank -> its newest known (generation, worker)
        self._fresh_since = 0
        self._serials = itertools.count(1)

    def usage(self) -> dict[int, tuple[int, int]]:
        """Return the current and the peak bytes of each rank's mirror."""
        with self._lock:
            return {rank: (one.held_bytes, one.peak_bytes) for rank, one in self._mirrors.items()}

    def holds(self, rank: int) -> bool:
        """Return whether the rank has entries here."""
        with self._lock:
            return rank in self._mirrors and bool(self._mirrors[rank].values)

    # ---- connections ----

    def open(self, rank: int, worker: int, generation: int | None) -> MirrorHandle:
        """Open a rank's mirror for reading. With a `generation`, no earlier writer can change it from now on."""
        with self._lock:
            if generation is not None:
                self._claim(rank, worker, generation)
            mirror = self._mirrors.setdefault(rank, StoredMirror(rank))
            if generation is not None:
                _revoke(mirror, f"worker {worker} opened the mirror in generation {generation}")
            mirror.handles += 1
            entries = [value.entry for value in mirror.values.values()]
            return MirrorHandle(mirror, -1 if generation is None else generation, entries)

    def begin_writing(self, handle: MirrorHandle, worker: int, reserve_bytes: int) -> None:
        """Admit `reserve_bytes` and make `handle` the mirror's only writer."""
        memory, mirror = self._read_memory(), handle.mirror
        with self._lock:
            self._claim(mirror.rank, worker, handle.generation)
            if self._mirrors.get(mirror.rank) is not mirror:
                raise RejectedError("the mirror was deleted")
            self._reserve(mirror, max(reserve_bytes, mirror.held_bytes), memory)
            _revoke(mirror, f"worker {worker} opened the mirror in generation {handle.generation}")
            mirror.writer = handle
            handle.number = next(self._serials)
            handle.entries = [value.entry for value in mirror.values.values()]

    def share(self, handle: MirrorHandle, pid: int) -> MirrorFile:
        """Let a new writer on this node map the mirror. Raises OSError with the reason if it cannot."""
        mirror = handle.mirror
        with self._lock:
            self._check_writer(handle)
            if not mirror.arena.size_bytes:
                mirror.arena = Arena(shared=True)
            if mirror.arena.file is None:
                raise OSError("an earlier writer began it over TCP")
            handle.pid = pid
            return mirror.arena.file

    def join(self, rank: int, worker: int, number: int) -> MirrorHandle:
        """Return the handle of the rank's writer, for another of its connections. Only the first one closes it."""
        with self._lock:
            handle = self._mirrors[rank].writer if rank in self._mirrors else None
            if handle is None or handle.number != number or self._owners[rank][1] != worker:
                raise RejectedError(f"worker {worker} no longer writes the mirror of rank {rank}")
            return handle

    def close(self, handle: MirrorHandle) -> None:
        """End a connection's access. The entries stay."""
        with self._lock:
            handle.mirror.handles -= 1
            if handle.mirror.writer is handle:
                handle.mirror.writer = None

    def discard(self, handle: MirrorHandle, worker: int) -> None:
        """Delete the mirror."""
        with self._lock:
            self._claim(handle.mirror.rank, worker, handle.generation)
            garbage = self._delete(handle.mirror, "the mirror was deleted")
        del garbage

    # ---- entries ----

    def allocate(self, handle: MirrorHandle, entry: MirrorEntry) -> Value:
        """Return the memory for a new entry. Pass it to `commit`, or else to `release`."""
        mirror = handle.mirror
        with self._lock:
            self._check_writer(handle)
            growth_bytes = mirror.arena.growth_bytes(entry.size_bytes)
            held_bytes = mirror.held_bytes + growth_bytes + _overhead_bytes(entry)
            self._admit(mirror, held_bytes, growth_bytes)
            try:
                extents = mirror.arena.allocate(entry.size_bytes)
            except OSError as error:
                raise RejectedError(f"cannot allocate memory: {error.strerror}", refused=True) from None
            mirror.held_bytes = held_bytes
            mirror.peak_bytes = max(mirror.peak_bytes, held_bytes)
            return Value(replace(entry, serial=next(self._serials)), handle.generation, mirror.arena, extents)

    def commit(
        self,
        handle: MirrorHandle,
        value: Value | None,
        drop: Iterable[str],
        ticket: int = 0,
        *,
        ordered: bool = True,
    ) -> None:
        """Atomically delete the keys in `drop` and store `value`. After an error the caller still owns `value`.

        `ticket` and `ordered` are those of `MirrorPut`.
        """
        mirror = handle.mirror
        with self._lock:
            self._check_writer(handle)
            if ticket < handle.ordered_ticket:
                raise RejectedError("the change was already made on another connection")
            if ordered:
                handle.ordered_ticket = ticket
            keys = {*drop} if value is None else {*drop, value.entry.key}
            if value is not None and len(mirror.values) >= MAX_ENTRIES and keys.isdisjoint(mirror.values):
                raise RejectedError(f"the mirror already has {MAX_ENTRIES} entries", refused=True)
            _drop(mirror, keys)
            if value is not None:
                mirror.values[value.entry.key] = value

    def pin(self, handle: MirrorHandle, key: str, serial: int) -> Value:
        """Return a listed entry. Its memory is not reused until it is passed to `release`."""
        with self._lock:
            value = handle.mirror.values.get(key)
            if value is None or value.entry.serial != serial:
                raise RejectedError(f"the entry {key} was replaced or deleted")
            value.users += 1
            return value

    def release(self, handle: MirrorHandle, value: Value) -> None:
        """Give back the result of `allocate` or `pin`."""
        with self._lock:
            _release(handle.mirror, value)

    # ---- cleanup ----

    def expire(self, fresh_since: int) -> None:
        """Drop the entries from before the full restart in generation `fresh_since`. `sweep` frees them."""
        with self._lock:
            if fresh_since <= self._fresh_since:
                return
            self._fresh_since = fresh_since
            for mirror in self._mirrors.values():
                _drop(mirror, [key for key, one in mirror.values.items() if one.generation < fresh_since])
                if mirror.writer is not None and mirror.writer.generation < fresh_since:
                    _revoke(mirror, f"the job restarted in generation {fresh_since}")

    @property
    def sweep_interval_s(self) -> float:
        """The time until the next `sweep` is due."""
        return self._check_interval_s if self._mirrors or self.buffers.held_bytes else MAX_CHECK_INTERVAL_S

    def sweep(self, assigned: Collection[int], published: int) -> list[str]:
        """Free the mirrors that are no longer needed, and one more if memory is short. May block.

        Args:
            assigned: The ranks whose mirror the controller wants on this node.
            published: A step that all ranks have reached.

        Returns:
            The reason for each eviction.
        """
        with self._lock:
            garbage = [
                self._delete(mirror, "the mirror was deleted")
                for mirror in list(self._mirrors.values())
                if _obsolete(mirror, mirror.rank in assigned, published)
            ]
            for mirror in self._mirrors.values():
                mirror.arena.reclaim()
        del garbage
        reasons = [reason] if (reason := self.buffers.give_way()) else []
        memory = self._read_memory()
        self._check_interval_s = memory.check_interval_s
        with self._lock:
            victim = self._victim(memory)
            if victim is None:
                return reasons
            reason = (
                f"only {size(memory.available_bytes)} of host memory was left, "
                f"so the mirror of rank {victim.rank} ({size(victim.held_bytes)}) was deleted"
            )
            garbage = [self._delete(victim, reason, evicted=True)]
        del garbage
        return [*reasons, reason]

    def clear(self) -> None:
        """Free all mirrors. May block."""
        with self._lock:
            garbage = [self._delete(mirror, "the agent stopped") for mirror in list(self._mirrors.values())]
        del garbage
        self.buffers.clear()

    # ---- internals ----

    def _room_for_buffers_bytes(self, held_bytes: int) -> int:
        memory = self._read_memory()
        with self._lock:
            mirrors = list(self._mirrors.values())
        promised_bytes = sum(max(mirror.reserved_bytes - mirror.held_bytes, 0) for mirror in mirrors)
        room_bytes = memory.available_bytes - memory.headroom_bytes - promised_bytes
        if not self.limit_bytes:
            return room_bytes
        reserved_bytes = sum(mirror.reserved_bytes for mirror in mirrors)
        return min(room_bytes, self.limit_bytes - reserved_bytes - held_bytes)

    def _admit(self, mirror: StoredMirror, held_bytes: int, growth_bytes: int) -> None:
        """Check that the mirror may hold `held_bytes`, of which `growth_bytes` are new pages."""
        if held_bytes > mirror.reserved_bytes:
            self._reserve(mirror, held_bytes, self._read_memory())
        elif growth_bytes:
            memory = self._read_memory()
            left_bytes = memory.available_bytes + self.buffers.held_bytes - growth_bytes
            if left_bytes < memory.headroom_bytes * EVICT_SHARE:
                raise RejectedError(
                    f"only {size(memory.available_bytes)} of host memory is left", refused=True
                )

    def _reserve(self, mirror: StoredMirror, reserve_bytes: int, memory: HostMemory) -> None:
        if reserve_bytes > mirror.reserved_bytes:
            others = [other for other in self._mirrors.values() if other is not mirror]
            promised_bytes = sum(other.reserved_bytes - other.held_bytes for other in others)
            room_bytes = memory.available_bytes - memory.headroom_bytes - promised_bytes + mirror.held_bytes
            room_bytes += self.buffers.held_bytes  # the next sweep deletes them
            source = "of host memory can be spared"
            if self.limit_bytes:
                allowed_bytes = self.limit_bytes - sum(other.reserved_bytes for other in others)
                if allowed_bytes < room_bytes:
                    room_bytes, source = allowed_bytes, "is left of --mirror-memory"
            if reserve_bytes > room_bytes:
                raise RejectedError(
                    f"the mirror needs {size(reserve_bytes)}, but only {size(max(room_bytes, 0))} {source}",
                    refused=True,
                )
        mirror.reserved_bytes = reserve_bytes

    def _claim(self, rank: int, worker: int, generation: int) -> None:
        if generation < self._fresh_since:
            raise RejectedError(f"the job restarted in generation {self._fresh_since}")
        newest, owner = self._owners.get(rank, (-1, worker))
        if worker != owner and generation <= newest:
            raise RejectedError(f"worker {owner} runs rank {rank} since generation {newest}")
        self._owners[rank] = (max(generation, newest), worker)

    def _check_writer(self, handle: MirrorHandle) -> None:
        if handle.mirror.writer is not handle:
            raise RejectedError(handle.revoked or "the mirror is open for reading", refused=handle.evicted)

    def _victim(self, memory: HostMemory) -> StoredMirror | None:
        last_copies = memory.available_bytes < memory.headroom_bytes * EVICT_LAST_COPY_SHARE
        if memory.available_bytes >= memory.headroom_bytes * EVICT_SHARE:
            return None
        candidates = [one for one in self._mirrors.values() if one.held_bytes and (one.writer or last_copies)]
        return max(candidates, key=lambda one: (one.writer is not None, one.held_bytes), default=None)

    def _delete(self, mirror: StoredMirror, reason: str, *, evicted: bool = False) -> object:
        """Remove a mirror. Return its memory, which the caller drops after releasing the lock."""
        if self._mirrors.get(mirror.rank) is mirror:
            del self._mirrors[mirror.rank]
        _revoke(mirror, reason, evicted=evicted)
        garbage = (mirror.values, mirror.arena)
        mirror.values, mirror.arena = {}, Arena()
        return garbage


def _obsolete(mirror: StoredMirror, assigned: bool, published: int) -> bool:
    if mirror.handles:
        return False
    steps = [value.entry.step for value in mirror.values.values()]
    return not steps or (not assigned and max(steps) + 1 < published)


def _revoke(mirror: StoredMirror, reason: str, *, evicted: bool = False) -> None:
    if mirror.writer is not None:
        mirror.writer.revoked, mirror.writer.evicted = reason, evicted
        mirror.writer = None


def _drop(mirror: StoredMirror, keys: Iterable[str]) -> None:
    for key in keys:
        if (value := mirror.values.pop(key, None)) is not None:
            _release(mirror, value)


def _release(mirror: StoredMirror, value: Value) -> None:
    value.users -= 1
    if value.users == 0:
        if value.writing_pid is None:
            value.arena.free(value.extents)
        else:
            value.arena.withhold(value.extents, value.writing_pid)
        mirror.held_bytes -= _overhead_bytes(value.entry)
        value.extents = []


def _overhead_bytes(entry: MirrorEntry) -> int:
    return _ENTRY_OVERHEAD_BYTES + len(entry.meta)
