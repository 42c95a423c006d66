"""`ChangeCollector`: picks from workers' logs the changes that follow a step. Must not import torch.

It runs in the sandbox, so it uses only the unpatched file functions.
"""

from __future__ import annotations

import functools
import json
import os
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass, field
from typing import NamedTuple

from keepstep.checkpoint import undo_log
from keepstep.checkpoint.undo_log import WRITES, JobPlace, LoggedChange, LoggedEffect, LogHeader
from keepstep.transparent.sandbox import paths
from keepstep.transparent.undo import coverage

NO_STEP = 1 << 62  # ends a range of all later steps
_MAX_WARNINGS = 20
_OF_RECOVERY = (LoggedEffect.RECOVERED, LoggedEffect.UNDONE, LoggedEffect.CUT)


class WorkerLog(NamedTuple):
    """The entries of one worker. `copies` has the contents of small versions in Base64, if they come from an agent."""

    header: LogHeader
    entries: Iterable[LoggedChange]
    copies: Mapping[str, str] = {}


@dataclass(slots=True)
class PastChange:
    """A `LoggedChange` with this job's paths. Consecutive writes to one file may be joined into the first.

    Attributes:
        order: Sorts the changes of all ranks: the attempt, the generation, the step, the meetings and the time.
        end: The offset after the last write. If `size_bytes` is less, other writers' bytes lie in between.
        is_open_ended: The worker may have gone on writing to the file without an entry.
        digest: The SHA-256 that a stored copy must have.
        contents: Those of `version` in Base64, if it is on another node.
    """

    kind: LoggedEffect
    path: str
    target: str
    step: int
    time_ns: int
    order: Sequence[int]
    host: str
    rank: int
    identity: Sequence[int] = ()
    head: Sequence[int] = ()
    start: int = 0
    end: int = 0
    size_bytes: int = 0
    is_open_ended: bool = False
    version: str = ""
    digest: str = ""
    contents: str | None = None
    batch: str = ""
    is_journaled: bool = False

    @property
    def paths(self) -> tuple[str, ...]:
        return (self.path, self.target) if self.kind is LoggedEffect.RENAME else (self.path,)


@dataclass(slots=True)
class RankChanges:
    """What one rank has done to files since a step, in order.

    Attributes:
        host: Where the rank runs now.
        finished_step: The step after which the script has finished, if it has.
        attempts: The first step of each attempt that is to be undone.
        warnings: Why the changes are incomplete.
        notes: The kinds of the other entries that follow the step.
    """

    host: str
    changes: list[PastChange] = field(default_factory=list)
    finished_step: int | None = None
    attempts: dict[str, int] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def encode(self) -> bytes:
        return zlib.compress(json.dumps(astuple(self)).encode(), 1)

    @classmethod
    def decode(cls, data: bytes) -> RankChanges:
        host, changes, *rest = json.loads(zlib.decompress(data))
        return cls(host, [PastChange(LoggedEffect(kind), *fields) for kind, *fields in changes], *rest)

    def warn(self, text: str) -> None:
        if len(self.warnings) < _MAX_WARNINGS and text not in self.warnings:
            self.warnings.append(text)


@dataclass(slots=True)
class _ReadLog:
    """A worker's entries that may follow the step, each with its order, and what its other entries say about them."""

    log: WorkerLog
    entries: list[tuple[LoggedChange, tuple[int, ...]]] = field(default_factory=list)
    delivered: dict[str, int] = field(default_factory=dict)
    stored: dict[str, LoggedChange] = field(default_factory=dict)  # by the name in the spool
    is_complete: bool = False


class ChangeCollector:
    """Fills `found`.

    Args:
        place: That of the job that undoes the changes.
        limit: The most changes to keep. None keeps each write apart, so that each can be verified.
    """

    def __init__(self, place: JobPlace, host: str, limit: int | None = None) -> None:
        self.found = RankChanges(host)
        self._place = place
        self._limit = limit
        self._is_directory = functools.cache(paths.is_directory)
        self._real_path = functools.cache(os.path.realpath)

    def add(self, logs: Sequence[WorkerLog], steps: range, *, depth: int = 0) -> None:
        """Add the changes in `steps`, from one rank's workers of one attempt, oldest first.

        Args:
            depth: How many attempts lie between this one and that of the step.
        """
        voided: set[int] = set()
        read = [self._read(log, steps.start, depth, voided) for log in logs]
        # A batch that its worker never got is loaded again by the next worker, or in the next attempt.
        ends = [
            *(log.header.step for log in logs[1:]),
            steps.stop if steps.stop < NO_STEP else steps.stop - 1,
        ]
        for log, end_step in zip(read, ends, strict=True):
            writes: dict[str, PastChange] = {}
            for change in self._changes(log, steps, end_step, voided):
                self._join(change, writes)
            for write in () if log.is_complete else writes.values():
                write.is_open_ended = True

    def _read(self, log: WorkerLog, first_step: int, depth: int, voided: set[int]) -> _ReadLog:
        read = _ReadLog(log)
        order: tuple[int, ...] = (depth, log.header.generation, -1)
        for entry in log.entries:
            # A recovery's cut precedes all that the ranks write in its generation. The log's own order always holds.
            step = -1 if entry.kind in _OF_RECOVERY else entry.step
            order = max(order, (depth, entry.generation or order[1], step, entry.meetings, entry.time_ns))
            if entry.kind is LoggedEffect.VOID:
                voided.update(entry.identity)
            elif entry.kind is LoggedEffect.DELIVERED:
                read.delivered[entry.batch] = entry.step
            elif entry.kind is LoggedEffect.VERSION:
                read.stored[entry.version] = entry
            elif entry.kind is LoggedEffect.EXIT:
                read.is_complete = True
            elif entry.step >= first_step or entry.batch or entry.kind is LoggedEffect.CUT:
                read.entries.append((entry, order))
        return read

    def _changes(self, log: _ReadLog, steps: range, end_step: int, voided: set[int]) -> Iterator[PastChange]:
        found = self.found
        for entry, order in log.entries:
            step = entry.step
            if entry.batch:
                loader = entry.batch.partition("/")[0]
                step = log.delivered.get(entry.batch, log.delivered.get(f"{loader}/", end_step))
            if entry.time_ns in voided or (step not in steps and entry.kind is not LoggedEffect.CUT):
                continue
            found.attempts[log.log.header.attempt] = steps.start
            if entry.kind is LoggedEffect.FINISHED:
                found.finished_step = step
            elif entry.kind is LoggedEffect.UNRECORDED:
                if self._limit is not None or not entry.is_journaled:  # a replay reports those itself
                    found.warn(f"the undo log is incomplete ({entry.target})")
            elif not entry.path:
                found.notes += {entry.kind.value} - set(found.notes)
            elif not coverage.is_ignored(entry.path) and (change := self._located(log, entry, step, order)):
                yield change

    def _join(self, change: PastChange, writes: dict[str, PastChange]) -> None:
        changes, limit = self.found.changes, self._limit
        if change.kind not in WRITES:  # the next write may go to another file
            for path in change.paths:
                writes.pop(path, None)
        elif limit is not None and (earlier := writes.get(change.path)) is not None:
            # Exact ranges spare other writers' bytes, but thousands of ranks may take turns in one file.
            follows = change.start == earlier.end or (
                change.start > earlier.end and len(changes) > limit // 2
            )
            is_alike = (change.kind, change.order[1]) == (earlier.kind, earlier.order[1])
            if follows and is_alike and change.size_bytes and earlier.size_bytes:
                earlier.end = change.end
                earlier.size_bytes += change.size_bytes
                return
        if limit is not None and len(changes) >= limit:
            self.found.warn(f"a rank has made over {limit:,} file operations since the checkpoint")
            return
        changes.append(change)
        if change.kind in WRITES:
            writes[change.path] = change

    def _located(
        self, log: _ReadLog, entry: LoggedChange, step: int, order: Sequence[int]
    ) -> PastChange | None:
        """Return the change with this job's paths, or None if its files belong to the job that this is a copy of."""
        header = log.log.header
        path = self._own_path(header, entry.path)
        target = self._own_path(header, entry.target) if entry.kind is LoggedEffect.RENAME else entry.target
        if path is None or target is None:
            self.found.warn(
                f"the checkpoints are a copy of {header.checkpoints}, whose job owns {entry.path}"
            )
            return None
        stored = log.stored.get(entry.version)
        return PastChange(
            entry.kind,
            path,
            target,
            step,
            entry.time_ns,
            order,
            header.host,
            header.rank,
            identity=entry.identity,
            head=entry.head,
            start=entry.start,
            end=entry.start + entry.size_bytes,
            size_bytes=entry.size_bytes,
            is_open_ended=entry.kind in WRITES and not entry.size_bytes,
            version=self._own_version(header, entry.version, stored),
            digest="" if stored is None else stored.target,
            contents=log.log.copies.get(entry.version),
            batch=entry.batch,
            is_journaled=entry.is_journaled,
        )

    def _is_copy(self, header: LogHeader) -> bool:
        original = header.checkpoints
        is_other = (
            original != self._place.checkpoints and self._real_path(original) != self._place.checkpoints
        )
        return is_other and self._is_directory(original)

    def _own_path(self, header: LogHeader, path: str) -> str | None:
        start_directory = self._place.start_directory
        old = header.start_directory
        if old != start_directory and paths.within(path, old):
            if self._is_directory(old):
                self.found.warn(f"the earlier run started in {old}, whose files stay as they are")
            return os.path.join(start_directory, os.path.relpath(path, old))
        return None if self._is_copy(header) else path

    def _own_version(self, header: LogHeader, version: str, stored: LoggedChange | None) -> str:
        folder, name = os.path.split(version)
        if stored is not None or folder == undo_log.versions_directory(header.checkpoints):
            return f"{undo_log.versions_directory(self._place.checkpoints)}/{stored.path if stored else name}"
        # A spool has ended with its job, and another job's versions must stay where they are.
        return (
            "" if not version or folder.endswith(undo_log.SPOOL_SUFFIX) or self._is_copy(header) else version
        )
