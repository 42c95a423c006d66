"""The collective log: what this rank needs to replay its collectives since the last commit point.

If all members get the same result, the log keeps the result. Otherwise it keeps the inputs. On a GPU it only has
small collectives and DDP's buckets (see `routing`), and the results of those stay in the buckets until a failure.

Above a budget, the oldest completed entries of a channel are trimmed. That is routine where no two members
are replicas, because they can all restart from their snapshots. Elsewhere it leaves the segment unprotected.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from keepstep import gpu_waits
from keepstep.inputs.quantities import QuantityError, size_bytes
from keepstep.system.host_memory import read_host_memory
from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.operations.buckets import BucketResult
from keepstep.transparent.collectives.operations.calls import CollectiveCall
from keepstep.transparent.collectives.operations.scratch import BufferPool, Scratch
from keepstep.transparent.collectives.operations.work import PendingWork
from keepstep.transparent.problems import Problem
from keepstep.transparent.process.executor_tasks import SubmitSite

SHARD_LIMIT_VARIABLE, LIMIT_VARIABLE = "KEEPSTEP_SHARD_LOG_BYTES", "KEEPSTEP_LOG_BYTES"
DEFAULT_SHARD_LIMIT_BYTES = 256 << 20
DEFAULT_MEMORY_SHARE = 0.25
# Members differ by the entries that were in flight. Keeping those and a few more spares the shard groups that
# lost no rank from a restart.
EXTRA_RETAINED = 3
ENTRY_OVERHEAD_BYTES = 2048
# Keys of problems.
FULL = "full"
LATE_TASK = "late task"

# Works to finish, each with its error and with the tensors that replace its outputs.
Finished = list[tuple[PendingWork, Exception | None, list[torch.Tensor] | None]]


@dataclass(eq=False, slots=True)
class LoggedCollective:
    """One collective.

    Attributes:
        group: The key of its group.
        work: The script's handle, until the entry is complete.
        lends: The caller reads the result from the log's buffer, which saves a copy.
        is_bucket: It is one of DDP's buckets on a GPU. `in_bucket` then stands for `result`.
        batch: Equal for entries that must be launched together.
        observers: Called with the result before the script can see it.
        ready: On a GPU, an event after which other streams may use its tensors.
        is_reusable: Nothing but the log refers to its buffers.
        issued_at, completed_at: Positions in the order of this rank's events.
    """

    channel: LogChannel
    group: str
    call: CollectiveCall
    work: PendingWork | None
    inputs: Scratch | None = None
    result: Scratch | None = None
    lends: bool = False
    is_bucket: bool = False
    in_bucket: BucketResult | None = None
    batch: object = None
    observers: Sequence[Callable[[Scratch], None]] = ()
    ready: Any = None
    is_reusable: bool = True
    index: int = 0
    nbytes: int = 0
    issued_at: int = 0
    completed_at: int | None = None


@dataclass(eq=False, slots=True)
class LogChannel:
    """Entries that all members issue in the same order. Those from `retained_from` on are in `entries`."""

    name: str
    is_trimmable: bool
    entries: deque[LoggedCollective] = field(default_factory=deque)
    retained_from: int = 0
    completed: int = 0
    overlap: int = 0  # the largest number of entries that were pending at once

    @property
    def issued(self) -> int:
        return self.retained_from + len(self.entries)

    def next_pending(self) -> LoggedCollective | None:
        """Return the entry that must complete next, if it was issued."""
        return self.entries[self.completed - self.retained_from] if self.completed < self.issued else None


class CollectiveLog:
    """The channels of the current segment. Hold `lock` to use it.

    Attributes:
        find_shards: Returns each rank's shard. It is empty in the first steps, which cannot be recovered anyway.
        in_setup: This is the job's first segment.
        limit_bytes: How much memory the channels that cannot be trimmed may take.
        pending: The number of entries whose works have not been finished.
        task_entries: The incomplete entries of thread pool tasks. Only those may outlast their segment.
        retains: False once no replay can happen.
        is_replayable: False if this rank must restart after a failure, as after a direct collective.
        follows_samples: Results now depend on samples that a replacement would not draw again; see `samples.py`.
        unlogged: By channel, the number of collectives of this segment that have bypassed the log.
    """

    def __init__(self) -> None:
        self.lock = threading.Condition(threading.RLock())
        self.pool = BufferPool()
        self.channels: dict[str, LogChannel] = {}
        self.find_shards: Callable[[], Mapping[int, str]] = dict
        self.in_setup = True
        self.problems: dict[str, Problem] = {}
        self.pending = 0
        self.task_entries: dict[LoggedCollective, SubmitSite] = {}
        self.retains = self.is_replayable = True
        self.follows_samples = False
        self.unlogged: Counter[str] = Counter()
        self._clock = 0
        self._deliveries = 0
        self._bytes = {True: 0, False: 0}  # by `is_trimmable`
        self._shard_limit = _setting(SHARD_LIMIT_VARIABLE, DEFAULT_SHARD_LIMIT_BYTES)
        self.limit_bytes = _setting(LIMIT_VARIABLE, int(DEFAULT_MEMORY_SHARE * _host_memory_bytes()))
        self._trimmable: dict[str, bool] = {}

    def channel(self, name: str) -> LogChannel:
        """Return a channel, which is created if this segment has not used it."""
        found = self.channels.get(name)
        if found is None:
            found = self.channels[name] = LogChannel(name, self._is_trimmable(name))
        return found

    def issued(self, name: str) -> int:
        """Return the number of a channel's entries."""
        return self.channels[name].issued if name in self.channels else 0

    def holds(self, entry: LoggedCollective) -> bool:
        """Return whether an entry belongs to the current segment."""
        return self.channels.get(entry.channel.name) is entry.channel

    @property
    def is_idle(self) -> bool:
        """Whether all works have been finished, apart from those of thread pool tasks."""
        return self.pending <= len(self.task_entries)

    def _is_trimmable(self, name: str) -> bool:
        key = name.rpartition("/")[0]  # scripts may use a new tag in every step
        if key not in self._trimmable:
            ranks, shards = channels.members(name), self.find_shards()
            if not shards:
                return True
            self._trimmable[key] = len({shards.get(rank) for rank in ranks}) == len(ranks)
        return self._trimmable[key]

    def append(self, entry: LoggedCollective) -> None:
        """Add an entry that the script has just issued."""
        # A commit point may have cleared the log since a task made this entry.
        channel = entry.channel = self.channel(entry.channel.name)
        self._clock += 1
        entry.index, entry.issued_at = channel.issued, self._clock
        channel.entries.append(entry)
        channel.overlap = max(channel.overlap, channel.issued - channel.completed)
        self.pending += 1

    def retract(self, entry: LoggedCollective) -> bool:
        """Remove an entry that the backend rejected. Returns False if others follow it."""
        if entry.channel.entries[-1] is not entry:
            return False
        entry.channel.entries.pop()
        self.task_entries.pop(entry, None)
        self.pending -= 1
        return True

    def note_rejection(self) -> None:
        """Note that the script gets an error from a collective. A replay would not repeat that, but a restart does."""
        self.is_replayable = False

    def complete(self, entry: LoggedCollective, result: Scratch | None) -> None:
        """Mark a channel's next entry as complete, and keep what a replay needs."""
        channel = entry.channel
        self._clock += 1
        entry.completed_at, entry.work = self._clock, None
        self.task_entries.pop(entry, None)
        entry.call.release()
        channel.completed += 1
        if self.follows_samples:
            self.is_replayable = False
        if entry.in_bucket is not None:
            unneeded = result
        elif entry.call.is_shared:
            entry.result, entry.inputs, unneeded = result, None, entry.inputs
        else:
            unneeded = result
        if entry.is_reusable:
            self.pool.give(unneeded)
        kept = entry.result or entry.inputs
        entry.nbytes = ENTRY_OVERHEAD_BYTES + (0 if kept is None else kept.nbytes)
        self._bytes[channel.is_trimmable] += entry.nbytes
        limit = self.retains * (self._shard_limit if channel.is_trimmable else self.limit_bytes)
        retained = channel.overlap + EXTRA_RETAINED if self.retains else 0
        while self._bytes[channel.is_trimmable] > limit and self._trim(channel, retained):
            if not channel.is_trimmable:
                self._report_full(f"more than {limit >> 20} MiB")

    def _trim(self, channel: LogChannel, retained: int) -> bool:
        if channel.completed - channel.retained_from <= retained:
            return False
        entry = channel.entries.popleft()
        channel.retained_from += 1
        self._bytes[channel.is_trimmable] -= entry.nbytes
        if entry.is_reusable and not entry.lends:  # DDP may not have read a lent buffer yet
            self.pool.give(entry.result or entry.inputs)
        return True

    @contextlib.contextmanager
    def delivering(self) -> Iterator[None]:
        """Release the lock while a valid result is copied on the GPU. The caller then completes its entry.

        The copy may be queued behind a later collective that has failed, and the recovery needs the lock.
        """
        self._deliveries += 1
        self.lock.release()
        try:
            yield
        finally:
            self.lock.acquire()
            self._deliveries -= 1
            self.lock.notify_all()

    def save_buckets(self) -> None:
        """Copy the results that DDP's buckets hold to the host. Call once the log is frozen, without the lock."""
        with gpu_waits.watched(), self.lock:
            # A delivery overwrites the entry's input, so the entry must count as complete.
            self.lock.wait_for(lambda: not self._deliveries)
            entries = [entry for entry in self.entries() if entry.in_bucket is not None]
        for entry in entries:
            assert entry.in_bucket is not None
            saved = entry.in_bucket.to_host() if self.is_replayable else None
            with self.lock:
                if saved is not None:
                    entry.result, entry.in_bucket, entry.is_reusable = Scratch(saved, []), None, False
                elif self.holds(entry):  # else the step has been committed
                    self.is_replayable = False

    def finish(self, finished: Finished) -> None:
        """Finish the works of completed entries. Call without the lock: their callbacks may block."""
        for work, error, outputs in finished:
            try:
                work.finish(error, outputs)
            finally:
                with self.lock:
                    self.pending -= 1
                    if self.is_idle:
                        self.lock.notify_all()

    def fail_pending(self, error: Exception, group: str | None = None) -> None:
        """Make the pending works of one group or all raise `error`. Call without the lock."""
        finished: Finished = []
        with self.lock:
            for channel in [*self.channels.values(), *(entry.channel for entry in self.task_entries)]:
                while (entry := channel.next_pending()) is not None and entry.work is not None:
                    if group not in (None, entry.group):
                        break
                    entry.is_reusable = False  # its operation may still be running
                    finished.append((entry.work, error, None))
                    self.complete(entry, None)
        self.finish(finished)

    def _report_full(self, amount: str) -> None:
        self.problems.setdefault(
            FULL,
            Problem(
                "the collective log",
                f"the collectives between two optimizer steps take {amount}",
                f"Accumulate gradients under no_sync(), or raise {LIMIT_VARIABLE}.",
            ),
        )

    def entries(self) -> Iterator[LoggedCollective]:
        """Yield the retained entries in the order of issue."""
        every = [entry for channel in self.channels.values() for entry in channel.entries]
        return iter(sorted(every, key=lambda entry: entry.issued_at))

    def clear(self) -> None:
        """Start a new segment. The log must be idle."""
        for channel in self.channels.values():
            if channel.next_pending() is not None:
                continue  # a task's entry completes on its old channel, which no replay knows
            for entry in channel.entries:
                if entry.is_reusable:
                    self.pool.give(entry.result or entry.inputs)
            channel.entries.clear()  # they refer to the channel, and the script may have disabled the collector
        self.pool.age()
        self.channels, self.problems = {}, {}
        self.unlogged.clear()
        self.in_setup, self.is_replayable = False, True
        self.follows_samples = False
        self._bytes = {True: 0, False: 0}


def _setting(variable: str, default: int) -> int:
    try:
        return size_bytes(os.environ.get(variable, ""), variable)
    except QuantityError:  # unset, or invalid and reported by the launcher
        return default


def _host_memory_bytes() -> int:
    """Return the memory that this rank may count on."""
    ranks = max(1, _setting("LOCAL_WORLD_SIZE", 1))
    return (
        read_host_memory().total_bytes or os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    ) // ranks
