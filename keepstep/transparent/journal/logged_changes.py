"""Reads from a rank's undo log the changes that follow a checkpoint. Must not import torch.

A resume calls these functions in the sandbox, so they use only the unpatched file functions.
"""

from __future__ import annotations

import collections
import functools
import itertools
import json
import os
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass, field
from typing import Any, NamedTuple

from keepstep.checkpoint import layout
from keepstep.transparent.journal import storage, undo_log
from keepstep.transparent.journal.undo_log import JobPlace, LoggedChange, LoggedEffect, LogHeader
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.originals import posix

WRITES = (LoggedEffect.APPEND, LoggedEffect.WRITE)
_MAX_WARNINGS = 20
_LAG_NS = int(undo_log.SYNC_INTERVAL_S * 10**9)
# Other threads and programs may write until the job ends. After a crash, its end is known only roughly.
_AFTER_EXIT_NS = 10**9
_AFTER_CRASH_NS = 15 * 10**9


class CheckpointPosition(NamedTuple):
    """The moment to which a resume returns the files."""

    attempt: str
    step: int
    saved_ns: int


@dataclass(slots=True)
class PastChange:
    """A logged change. Consecutive writes of one worker to one file are joined, and have the fields of the first.

    Attributes:
        attempt_ns: When the rank logged the first change of that attempt.
        host: The worker's `host_identity`.
        end: The offset after the last write. `size_bytes` counts only this worker's bytes.
        missing_bytes: How much more the worker may have written without logging it. 0 if its log is complete.
        missing_until_ns: Until when it may have done so.
    """

    kind: LoggedEffect
    path: str
    target: str
    step: int
    time_ns: int
    attempt_ns: int
    host: str
    rank: int
    worker: str
    identity: Sequence[int] = ()
    head: Sequence[int] = ()
    start: int = 0
    end: int = 0
    size_bytes: int = 0
    missing_bytes: int = 0
    missing_until_ns: int = 0


@dataclass(slots=True)
class RankChanges:
    """What one rank has done to files since a checkpoint, in order.

    Attributes:
        host: Where the rank runs now.
        ended_ns: A file that is newer than this was changed after the rank's last job. 0 if it has no log.
        finished_step: The step after which the script has finished, if it has.
        attempts: The first step of each attempt that is to be undone.
        warnings: Why the changes are incomplete.
    """

    host: str
    changes: list[PastChange] = field(default_factory=list)
    ended_ns: int = 0
    finished_step: int | None = None
    attempts: dict[str, int] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    def encode(self) -> bytes:
        return zlib.compress(json.dumps(astuple(self)).encode())

    @classmethod
    def decode(cls, data: bytes) -> RankChanges:
        host, changes, *rest = json.loads(zlib.decompress(data))
        return cls(host, [PastChange(LoggedEffect(kind), *fields) for kind, *fields in changes], *rest)


def _undone_directory(checkpoints: str) -> str:
    return f"{checkpoints}/{layout.UNDO_LOG}/undone"


def _names(directory: str) -> list[str]:
    storage.refresh([directory])
    try:
        return posix.listdir(directory)
    except FileNotFoundError:
        return []


def undone_steps(checkpoints: str) -> dict[str, int]:
    """Return, by attempt, the step from which on a resume has undone its changes. Raises OSError."""
    undone: dict[str, int] = {}
    for attempt, _, step in (name.partition(".") for name in _names(_undone_directory(checkpoints))):
        if step.isdecimal():
            undone[attempt] = min(int(step), undone.get(attempt, int(step)))
    return undone


def mark_undone(checkpoints: str, attempts: Mapping[str, int]) -> None:
    """Keep a later resume from undoing the same changes. Raises OSError."""
    directory = _undone_directory(checkpoints)
    for attempt, step in attempts.items():
        paths.make_empty_file(f"{directory}/{attempt}.{step}")
    if attempts:
        storage.sync(directory)


class ChangeReader:
    """Reads the logs of one rank.

    Args:
        place: That of the resuming job.
        undone: The result of `undone_steps`.
        runs_ended_ns: When each launch has last recorded its progress.
        limit: The most changes to return.
    """

    def __init__(
        self,
        place: JobPlace,
        position: CheckpointPosition,
        key: bytes,
        *,
        rank: int,
        host: str,
        undone: Mapping[str, int],
        runs_ended_ns: Mapping[str, int],
        limit: int,
    ) -> None:
        self._place = place
        self._position = position
        self._key = key
        self._rank = rank
        self._undone = undone
        self._runs_ended_ns = runs_ended_ns
        self._limit = limit
        self._found = RankChanges(host)
        self._attempts_ns: dict[str, int] = {}
        self._is_directory = functools.cache(paths.is_directory)

    def read(self) -> RankChanges:
        """Return the changes. What cannot be read becomes a warning."""
        directory = undo_log.rank_directory(self._place.checkpoints, self._rank)
        try:
            names = [name.split(".") for name in _names(directory)]
            numbered = sorted(
                (name[0], int(name[1]), int(name[2]))
                for name in names
                if len(name) == 3 and name[1].isdecimal() and name[2].isdecimal()
            )
            for (attempt, worker), group in itertools.groupby(numbered, key=lambda name: name[:2]):
                logs = [f"{directory}/{attempt}.{worker}.{number}" for *_, number in group]
                self._read_worker(attempt, f"{attempt}.{worker}", logs)
        except OSError as error:
            self._warn(f"the undo log cannot be read ({error})")
        pruned = paths.status(f"{directory}/{undo_log.PRUNED}")
        if pruned is not None and pruned.st_mtime_ns > self._position.saved_ns:
            self._warn("the undo log does not reach back to this checkpoint")
        return self._found

    def _warn(self, text: str) -> None:
        if len(self._found.warnings) < _MAX_WARNINGS and text not in self._found.warnings:
            self._found.warnings.append(text)

    def _entries(self, attempt: str, logs: list[str]) -> Iterator[tuple[LogHeader, LoggedChange]]:
        """Yield the entries that follow the checkpoint, and that no resume has undone."""
        position = self._position
        first_step = position.step if attempt == position.attempt else 0
        first_ns = 0 if attempt == position.attempt else position.saved_ns
        last_step = self._undone.get(attempt)
        for path in logs:
            if (last_step is not None and last_step <= first_step) or posix.stat(path).st_size == 0:
                continue
            entries: Iterator[Any] = undo_log.read_entries(path, self._key)
            if (first := next(entries, None)) is None:
                if posix.stat(path).st_mtime_ns > position.saved_ns:
                    self._warn(f"{path} is damaged")
                continue
            header = LogHeader(*first)
            for fields in entries:
                if fields is None:
                    self._warn(f"{path} is damaged")
                    continue
                change = LoggedChange(fields[0], fields[1], LoggedEffect(fields[2]), *fields[3:])
                is_undone = last_step is not None and change.step >= last_step
                if change.step >= first_step and change.time_ns > first_ns and not is_undone:
                    self._found.attempts[attempt] = first_step
                    yield header, change

    def _read_worker(self, attempt: str, worker: str, logs: list[str]) -> None:
        found = self._found
        writes: dict[str, _JoinedWrites] = {}
        last_ns = 0
        is_complete = False
        for header, logged in self._entries(attempt, logs):
            last_ns = max(last_ns, logged.time_ns)
            self._attempts_ns.setdefault(attempt, logged.time_ns)
            if logged.kind is LoggedEffect.EXIT:
                is_complete = True
            elif logged.kind is LoggedEffect.FINISHED:
                found.finished_step = logged.step
            elif logged.kind is LoggedEffect.UNRECORDED:
                self._warn(f"the undo log is incomplete ({logged.target})")
            elif (change := self._located(header, logged, attempt, worker)) is not None:
                self._add(change, writes)
        if not last_ns:
            return
        for joined in () if is_complete else writes.values():
            joined.allow_for_missing_end()
        # The log's own time is by the file server's clock.
        times_ns = (posix.stat(logs[-1]).st_mtime_ns, self._runs_ended_ns.get(attempt.rpartition("-")[0], 0))
        ended_ns = max(last_ns, *times_ns) + (_AFTER_EXIT_NS if is_complete else _AFTER_CRASH_NS)
        found.ended_ns = max(found.ended_ns, ended_ns)

    def _add(self, change: PastChange, writes: dict[str, _JoinedWrites]) -> None:
        if change.kind in WRITES:
            if (joined := writes.get(change.path)) is not None and joined.extend(change):
                return
            writes[change.path] = _JoinedWrites(change)
        else:  # the next write may go to another file
            writes.pop(change.path, None)
            writes.pop(change.target, None)
        if len(self._found.changes) < self._limit:
            self._found.changes.append(change)
        else:
            writes.pop(change.path, None)
            self._warn(f"a rank has made over {self._limit:,} file operations since the checkpoint")

    def _located(
        self, header: LogHeader, logged: LoggedChange, attempt: str, worker: str
    ) -> PastChange | None:
        """Return the change with this job's paths, or None if its files belong to the job that this is a copy of."""
        names = [name and self._own_path(header, name) for name in (logged.path, logged.target)]
        path, target = names
        if path is None or target is None:
            self._warn(f"the checkpoints are a copy of {header.checkpoints}, whose job owns {logged.path}")
            return None
        return PastChange(
            logged.kind,
            path,
            target,
            logged.step,
            logged.time_ns,
            self._attempts_ns[attempt],
            header.host,
            self._rank,
            worker,
            identity=logged.identity,
            head=logged.head,
            start=logged.start,
            end=logged.start + logged.size_bytes,
            size_bytes=logged.size_bytes,
        )

    def _own_path(self, header: LogHeader, path: str) -> str | None:
        place = self._place
        old = header.start_directory
        if old != place.start_directory and paths.within(path, old):
            if self._is_directory(old):
                self._warn(f"the earlier run started in {old}, whose files stay as they are")
            return os.path.join(place.start_directory, os.path.relpath(path, old))
        is_copy = header.checkpoints != place.checkpoints and self._is_directory(header.checkpoints)
        return None if is_copy else path


class _JoinedWrites:
    """Adds a worker's later writes to `change`, and learns how much a killed worker may have left unlogged."""

    def __init__(self, change: PastChange) -> None:
        self._change = change
        self._recent = collections.deque([(change.time_ns, change.size_bytes)])
        self._longest_pause_ns = 0

    def extend(self, later: PastChange) -> bool:
        """Return False if the write does not lie behind the earlier ones."""
        change, recent = self._change, self._recent
        if later.start < change.end or later.kind is not change.kind:
            return False
        change.end = later.end
        change.size_bytes += later.size_bytes
        self._longest_pause_ns = max(self._longest_pause_ns, later.time_ns - recent[-1][0])
        recent.append((later.time_ns, later.size_bytes))
        while recent[0][0] < later.time_ns - 2 * _LAG_NS:
            recent.popleft()
        return True

    def allow_for_missing_end(self) -> None:
        """The worker is taken to have gone on at its pace, for as long as its log may lag."""
        self._change.missing_bytes = 2 * sum(size_bytes for _, size_bytes in self._recent)
        self._change.missing_until_ns = self._recent[-1][0] + self._longest_pause_ns + _LAG_NS
