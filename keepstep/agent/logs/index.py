"""Index files that record when each part of a worker's log was written and under which rank.

Offsets in the log never change. `worker-7.stdout.times` holds (start, end, Unix time in ns) triples that say
when a byte range was first seen, at most one poll after it was written. `worker-7.roles` gets a JSON line
whenever the worker starts, gains or loses a rank, or exits. Writes that fail on a full disk are retried.

The indexer also keeps each log and its index within the limits of `keepstep.core.retention`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import struct
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

from keepstep.agent.tasks import tick
from keepstep.agent.workers.log_files import STREAMS, append_whole, free_middle, log_path
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.core import retention
from keepstep.core.types import Generation

WRITE_INTERVAL_S = 2.0  # each write costs a file server several requests
MAX_UNWRITTEN_ENTRIES = 1024  # per log; later output then gets the time at which the storage returns
_ENTRY = struct.Struct("<QQQ")
_WORD_BYTES = 8
_MIN_TIME_NS = 10**17  # 1973; larger than any offset, which distinguishes timestamps from offsets

log = logging.getLogger(__name__)


def times_path(run_dir: Path, worker: int, stream: str) -> Path:
    return log_path(run_dir, worker, stream).with_suffix(f".{stream}.times")


def roles_path(run_dir: Path, worker: int) -> Path:
    return run_dir / "logs" / f"worker-{worker}.roles"


@dataclass(slots=True)
class _Followed:
    worker: int
    paths: dict[str, str]  # stream -> log path
    seen: dict[str, int] = field(default_factory=dict)  # stream -> log size
    indexed: dict[str, int] = field(default_factory=dict)  # stream -> end of the indexed range
    unwritten: dict[str, bytes] = field(default_factory=dict)  # stream -> entries
    freed: dict[str, int] = field(default_factory=dict)  # stream -> end of the freed range
    rank: int | None = None
    generation: int | None = None


class LogIndexer:
    """Indexes the logs of this node's live workers. `living` returns their numbers and slots.

    Steps need the agent's event loop, so only the thread of `logs` touches the files.
    """

    def __init__(self, node: str, logs: LogStorage, living: Callable[[], Iterable[tuple[int, int]]]) -> None:
        self._node = node
        self._run_dir = logs.run_dir
        self._living = living
        self._followed: dict[int, _Followed] = {}
        self._pending_roles: dict[Path, bytes] = {}  # role lines that are not written yet
        self._thread = logs.thread
        self._write_at_s = 0.0
        self._warned = False
        self._warned_of_size = False

    async def run(self) -> None:
        """Keep the logs within their limit until cancelled."""
        while True:
            await tick(WRITE_INTERVAL_S)
            await self.free_space()

    def poll(self, *, may_defer: bool = False) -> None:
        """Index new output. With `may_defer`, the entries stay in memory for up to WRITE_INTERVAL_S."""
        self._thread.run(partial(self._poll, list(self._living()), may_defer=may_defer))

    def _poll(self, living: list[tuple[int, int]], *, may_defer: bool) -> None:
        self._note_sizes(living)
        if may_defer and time.monotonic() < self._write_at_s:
            return
        self._write_at_s = time.monotonic() + WRITE_INTERVAL_S
        for followed in self._followed.values():
            self._write_entries(followed)
        for path in list(self._pending_roles):
            self._flush_roles(path)

    def _note_sizes(self, living: list[tuple[int, int]]) -> None:
        for worker, slot in living:
            if worker not in self._followed:
                self._follow(worker, slot)
        for followed in self._followed.values():
            self._index_growth(followed)

    async def free_space(self) -> None:
        """Free the middle of the logs that have become too long. It uses a thread, because that may take long."""
        for followed in list(self._followed.values()):
            for stream, path in followed.paths.items():
                end = followed.seen[stream] - retention.LOG_END_BYTES
                end -= end % retention.LOG_TRIM_BYTES
                if end <= followed.freed.get(stream, retention.LOG_START_BYTES):
                    continue
                followed.freed[stream] = end
                outcome = "only its start and its end are kept"
                try:
                    await asyncio.to_thread(free_middle, path, end)
                except OSError as error:
                    outcome = f"it keeps growing, because its middle cannot be freed: {error}"
                if not self._warned_of_size:
                    self._warned_of_size = True
                    log.warning("%s has reached %d MiB; %s", path, followed.seen[stream] >> 20, outcome)

    def announced(self, generation: Generation) -> None:
        """Record rank changes. Call this before the workers receive the generation, so older output keeps its
        rank.
        """
        self._thread.run(partial(self._record_ranks, generation, list(self._living())))

    def _record_ranks(self, generation: Generation, living: list[tuple[int, int]]) -> None:
        self._note_sizes(living)
        for followed in self._followed.values():
            rank = generation.rank_of(followed.worker)
            if rank is None and followed.rank is None:
                continue
            if (rank, generation.number) != (followed.rank, followed.generation):
                followed.rank, followed.generation = rank, generation.number
                role = {"event": "plays", "rank": rank, "generation": generation.number}
                self._record_role(followed, {**role, "fresh": generation.fresh})

    def ended(self, worker: int, how: str) -> None:
        """Index an exited worker's remaining output and record its exit."""
        self._thread.run(partial(self._record_exit, worker, how))

    def _record_exit(self, worker: int, how: str) -> None:
        followed = self._followed.pop(worker, None)
        if followed is not None:
            self._index_growth(followed)
            self._write_entries(followed)
            self._record_role(followed, {"event": "ended", "how": how})

    def _follow(self, worker: int, slot: int) -> None:
        followed = _Followed(
            worker, {stream: str(log_path(self._run_dir, worker, stream)) for stream in STREAMS}
        )
        for stream in STREAMS:
            # After an agent restart, continue from the end of the existing index.
            times = TimeIndex(times_path(self._run_dir, worker, stream))
            followed.seen[stream] = followed.indexed[stream] = times.end()
            times.close()
        self._followed[worker] = followed
        if _size(str(roles_path(self._run_dir, worker))) == 0:
            self._record_role(followed, {"event": "starts", "node": self._node, "slot": slot})

    def _index_growth(self, followed: _Followed) -> None:
        for stream, path in followed.paths.items():
            size = followed.seen[stream] = _size(path, default=followed.seen[stream])
            indexed = followed.indexed[stream]
            entries = followed.unwritten.get(stream, b"")
            if size != indexed and len(entries) < MAX_UNWRITTEN_ENTRIES * _ENTRY.size:
                followed.unwritten[stream] = entries + _ENTRY.pack(min(indexed, size), size, time.time_ns())
                followed.indexed[stream] = size

    def _write_entries(self, followed: _Followed) -> None:
        for stream, entries in list(followed.unwritten.items()):
            index = times_path(self._run_dir, followed.worker, stream)
            if size := self._append(index, entries):
                del followed.unwritten[stream]
                if size > retention.MAX_LOG_INDEX_BYTES:
                    _thin(index)

    def _record_role(self, followed: _Followed, role: dict[str, Any]) -> None:
        role = {"time_ns": time.time_ns(), **role, **followed.seen}
        path = roles_path(self._run_dir, followed.worker)
        self._pending_roles[path] = self._pending_roles.get(path, b"") + json.dumps(role).encode() + b"\n"
        self._flush_roles(path)

    def _flush_roles(self, path: Path) -> None:
        if self._append(path, self._pending_roles[path]):
            del self._pending_roles[path]

    def _append(self, path: Path, data: bytes) -> int | None:
        """Return the file's new size, or None after a failure."""
        try:
            return append_whole(path, data)
        except OSError as error:  # a full disk
            if not self._warned:
                self._warned = True
                log.warning("cannot write the log index: %s", error)
            return None


class TimeIndex:
    """Looks up a log's timestamps by offset or by time without reading the whole index."""

    def __init__(self, path: Path) -> None:
        self._file: BinaryIO | None = None
        self._count = 0
        self._cached: tuple[int, int, int] | None = None  # start, end, time
        try:
            self._file = path.open("rb")
            self._count = os.fstat(self._file.fileno()).st_size // _ENTRY.size
        except OSError:
            return
        while self._count and self._complete_entry(self._count - 1) is None:
            self._count -= 1

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def at(self, offset: int) -> int:
        """Return when the byte at `offset` was first seen, or the current time if it is not indexed yet."""
        if self._cached is None or not self._cached[0] <= offset < self._cached[1]:
            number = self._last(lambda entry: entry[0] <= offset)
            if number is None:
                return time.time_ns() if self._count == 0 else self._entry(0)[2]
            begins, ends, when = self._entry(number)
            if number + 1 < self._count:
                ends = self._entry(number + 1)[0]
            elif offset >= ends:
                return time.time_ns()
            self._cached = (begins, ends, when)
        return self._cached[2]

    def offset_since(self, since_ns: int) -> int:
        """Return the offset of the first range seen at or after `since_ns`."""
        number = self._last(lambda entry: entry[2] < since_ns)
        following = 0 if number is None else number + 1
        return self._entry(following)[0] if following < self._count else self.end()

    def end(self) -> int:
        """Return the end of the indexed range."""
        return self._entry(self._count - 1)[1] if self._count else 0

    def _last(self, fits: Callable[[tuple[int, int, int]], bool]) -> int | None:
        low, high = 0, self._count
        while low < high:
            middle = (low + high) // 2
            if fits(self._entry(middle)):
                low = middle + 1
            else:
                high = middle
        return low - 1 if low else None

    def _entry(self, number: int) -> tuple[int, int, int]:
        found = self._complete_entry(number)
        assert found is not None  # `_count` excludes trailing partial entries
        return found

    def _complete_entry(self, number: int) -> tuple[int, int, int] | None:
        """Return the first complete entry at or after this position.

        Earlier versions left a partial entry on a full disk, which misaligned all later entries. Such a write
        ends on a word boundary, so entries can be found by their third word, the only one large enough to be
        a timestamp.
        """
        assert self._file is not None
        at = number * _ENTRY.size
        while len(data := os.pread(self._file.fileno(), _ENTRY.size, at)) == _ENTRY.size:
            begins, ends, when = _ENTRY.unpack(data)
            if max(begins, ends) < _MIN_TIME_NS <= when:
                return int(begins), int(ends), int(when)
            at += _WORD_BYTES
        return None


def _thin(index: Path) -> None:
    """Drop every second entry in the older half of an index. Its bytes then have the time of the entry before."""
    draft = Path(f"{index}.new")
    with contextlib.suppress(OSError):  # the next entry tries again
        data = index.read_bytes()
        half = len(data) // (2 * _ENTRY.size) * _ENTRY.size
        older = [data[at : at + _ENTRY.size] for at in range(0, half, 2 * _ENTRY.size)]
        draft.unlink(missing_ok=True)
        append_whole(draft, b"".join(older) + data[half:])
        draft.replace(index)


def _size(path: str, default: int = 0) -> int:
    try:
        return os.stat(path).st_size  # hot path: avoid Path
    except OSError:
        return default
