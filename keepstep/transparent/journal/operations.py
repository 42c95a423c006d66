"""The file operations of one segment, each with what it destroyed, and their encoding as lines of JSON."""

from __future__ import annotations

import base64
import contextlib
import enum
import json
import os
import stat
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.transparent.undo.storage import AppendedTail

MAX_OPERATIONS = 5000
MAX_JOURNAL_BYTES = 16 << 20
LIMITS_TEXT = f"{MAX_OPERATIONS} file operations, or {MAX_JOURNAL_BYTES >> 20} MiB of journal"
MAX_KEPT_FILE_BYTES = 256 << 10  # the old contents of a larger file are not kept
MAX_KEPT_BYTES = 4 << 20
MAX_TREE_ENTRIES = 1000
_PAGE_BYTES = 4 << 10


class Effect(enum.StrEnum):
    """The kind of a `FileOperation`."""

    RENAME = "rename"
    REMOVE = "remove"
    RMDIR = "rmdir"
    RMTREE = "rmtree"
    MKDIR = "mkdir"
    LINK = "link"  # hard or symbolic
    WRITE = "write"  # opens a file that it creates or truncates
    UPDATE = "update"  # opens a file to change it in place
    APPEND = "append"  # one write to a file that is open for appending
    LOG = "log"  # one record of a `logging.FileHandler`
    PROGRAM = "program"  # a command that renames, removes or appends
    ROWS = "rows"  # changes of an SQLite database, which `target` holds
    STATEMENT = "statement"  # one of those that cannot be undone, for the reason in `target`


REMOVALS = frozenset({Effect.REMOVE, Effect.RMDIR, Effect.RMTREE})
NEED_PATH = REMOVALS | {Effect.RENAME}
CREATIONS = frozenset({Effect.MKDIR, Effect.LINK})
NOT_REPLAYED = frozenset({Effect.PROGRAM, Effect.ROWS, Effect.STATEMENT})  # they happen again
APPENDS = frozenset({Effect.APPEND, Effect.LOG})


class FileState(NamedTuple):
    """A file before an operation. `contents` is a link's target, or the Base64 of a file that was kept."""

    mode: int
    inode: int
    size_bytes: int
    modified_ns: int
    changed_ns: int
    contents: str | None = None

    @classmethod
    def of(cls, path: str) -> FileState | None:
        """Return the state of `path`, without following a link. None if it does not exist."""
        if (found := paths.status(path)) is None:
            return None
        target = paths.link_target(path) if stat.S_ISLNK(found.st_mode) else None
        return cls(found.st_mode, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns, target)

    def as_status(self) -> os.stat_result:
        """Return the state in the form of `os.lstat`."""
        times_ns = {"st_atime": self.modified_ns, "st_mtime": self.modified_ns, "st_ctime": self.changed_ns}
        fields = (self.mode, self.inode, 0, 1, os.getuid(), os.getgid(), self.size_bytes)
        named: dict[str, float] = {"st_blksize": 4096, "st_blocks": -(-self.size_bytes // 512), "st_rdev": 0}
        for name, time_ns in times_ns.items():
            named |= {name: time_ns // 10**9 + time_ns % 10**9 * 1e-9, f"{name}_ns": time_ns}
        return os.stat_result((*fields, *(time_ns // 10**9 for time_ns in times_ns.values())), named)


@dataclass(slots=True, eq=False)
class FileOperation:
    """A change of the file at the canonical `path`.

    Attributes:
        target: The new name in a rename, the script's line for a log record, and the task that appends, if any.
        before: The files that it affects and their directories, by path. None for one that did not exist.
        error: Its error number, or 0. None until it has returned, and always for an append.
        truncated: Whether `before` lacks part of a tree.
        tail: What an append writes. It is not known for a log record.
        meetings: How many meetings of all ranks have preceded it in its segment. See peers.py.
    """

    effect: Effect
    path: str
    target: str = ""
    before: dict[str, FileState | None] = field(default_factory=dict)
    error: int | None = None
    truncated: bool = False
    tail: AppendedTail | None = None
    meetings: int = 0

    @property
    def victim(self) -> str:
        """The path whose file this operation replaces, removes or changes."""
        return self.target if self.effect is Effect.RENAME else self.path

    @property
    def creates_file(self) -> bool:
        """Whether nothing was at `victim` before."""
        return self.before.get(self.victim) is None

    def __str__(self) -> str:
        return f"{self.effect} {self.path}" + (f" to {self.target}" if self.effect is Effect.RENAME else "")


class JournalWriter:
    """Appends to one segment's journal.

    Args:
        store: Gets all pages after each change, and whether it must wait until they would outlive the node.
            Only the last page changes.
    """

    def __init__(self, store: Callable[[Sequence[bytes], bool], None], host: str) -> None:
        self._store = store
        self._pages = [_line({"host": host})]
        self._count = self._size_bytes = self._kept_bytes = 0
        self._written: dict[str, None] = {}
        self.full = False

    def inherit(self, journal: SegmentJournal) -> None:
        """Begin with the operations of this rank's earlier workers."""
        for operation in journal.operations:
            self._add(operation)
        self.add_timestamps(journal.timestamps)
        if journal.markers:
            self._append(_line({"markers": sorted(journal.markers)}))
        self._append(_line({"inherited": True}))
        if journal.full:
            self._close()
        self._store(self._pages, True)

    def add_timestamps(self, timestamps: Mapping[str, str]) -> None:
        """Add the formatted times in the path of the next operation, with which they are stored."""
        if timestamps and not self.full:
            self._append(_line({"timestamps": timestamps}))

    def announce(
        self, effect: Effect, path: str, target: str = "", data: memoryview | None = None, meetings: int = 0
    ) -> int | None:
        """Store an operation that is about to happen. Returns its position, or None if the journal is full."""
        if self.full:
            return None
        operation = FileOperation(effect, path, target, meetings=meetings)
        if effect not in NOT_REPLAYED:
            self._inspect(operation)
        if data is not None and (before := operation.before[path]) is not None:
            operation.tail = AppendedTail.of(data, before.size_bytes + len(data))
        position = self._count
        self._add(operation)
        self._store(self._pages, True)
        return None if self.full else position

    def conclude(self, position: int, error: int) -> None:
        """Store the result of an announced operation. A replacement can do without it."""
        self._append(_line({"position": position, "error": error}))
        self._store(self._pages, False)

    def _inspect(self, operation: FileOperation) -> None:
        before, victim = operation.before, operation.victim
        for path in dict.fromkeys((operation.path, victim)):
            before[path] = FileState.of(path)
            if operation.effect not in APPENDS:
                before[os.path.dirname(path)] = FileState.of(os.path.dirname(path))
        if operation.effect in APPENDS or operation.effect is Effect.UPDATE:
            return
        source = before[operation.path]
        if operation.effect is Effect.RENAME and source is not None and stat.S_ISDIR(source.mode):
            # These sizes show whether a staged checkpoint has left this node's cache.
            staged = (path for path in self._written if paths.within(path, operation.path))
            before.update({path: FileState.of(path) for path in staged})
        pending = [victim]
        for path in pending:
            if (state := FileState.of(path)) is None:
                continue
            before[path] = self._with_contents(path, state)
            if operation.effect is Effect.RMTREE and stat.S_ISDIR(state.mode):
                with contextlib.suppress(OSError):
                    names, room = posix.listdir(path), MAX_TREE_ENTRIES - len(pending)
                    operation.truncated |= len(names) > room
                    pending += [f"{path}/{name}" for name in names[:room]]

    def _with_contents(self, path: str, state: FileState) -> FileState:
        limit_bytes = min(MAX_KEPT_FILE_BYTES, MAX_KEPT_BYTES - self._kept_bytes)
        if stat.S_ISREG(state.mode) and state.size_bytes <= limit_bytes:
            with contextlib.suppress(OSError), files.open(path, "rb") as file:
                self._kept_bytes += state.size_bytes
                return state._replace(contents=base64.b64encode(file.read(state.size_bytes)).decode())
        return state

    def _add(self, operation: FileOperation) -> None:
        self._count += 1
        if self._count > MAX_OPERATIONS or self._size_bytes > MAX_JOURNAL_BYTES:
            self._close()
            return
        if operation.effect is Effect.WRITE or operation.effect is Effect.RENAME:
            self._written[operation.victim] = None
        names = [operation.effect, operation.path, operation.target]
        outcome = [operation.error, operation.truncated, operation.tail, operation.meetings]
        self._append(_line([*names, operation.before, *outcome]))

    def _close(self) -> None:
        if not self.full:
            self.full = True
            self._append(_line({"full": True}))

    def _append(self, line: bytes) -> None:
        self._size_bytes += len(line)
        if len(self._pages[-1]) + len(line) > _PAGE_BYTES:
            self._pages.append(line)
        else:
            self._pages[-1] += line


@dataclass(slots=True)
class SegmentJournal:
    """What a rank's workers on `host` did to files since a commit point.

    Attributes:
        full: They did more.
        stalled: A replacement has been lost too, without having added an operation.
        timestamps: The formatted times in their paths, for `Timestamps.inherited`.
        markers: The marker files that they have written, which no replay hides. See markers.py.
    """

    operations: list[FileOperation] = field(default_factory=list)
    host: str = ""
    full: bool = False
    stalled: bool = False
    timestamps: dict[str, str] = field(default_factory=dict)
    markers: set[str] = field(default_factory=set)

    @classmethod
    def decode(cls, pages: Sequence[bytes]) -> SegmentJournal:
        """Return the journal in the pages of a `JournalWriter`."""
        journal = cls()
        for entry in map(json.loads, b"".join(pages).splitlines()):
            journal.stalled = entry == {"inherited": True}
            if isinstance(entry, dict) and "position" in entry:
                journal.operations[entry["position"]].error = entry["error"]
            elif isinstance(entry, dict):
                journal.host, journal.full = entry.get("host", journal.host), journal.full or "full" in entry
                journal.timestamps.update(entry.get("timestamps", {}))
                journal.markers.update(entry.get("markers", ()))
            else:
                effect, path, target, before, error, truncated, tail, meetings = entry
                states = {name: state and FileState(*state) for name, state in before.items()}
                tail = tail and AppendedTail(*tail)
                journal.operations.append(
                    FileOperation(Effect(effect), path, target, states, error, truncated, tail, meetings)
                )
        return journal


def _line(entry: object) -> bytes:
    return json.dumps(entry, separators=(",", ":")).encode() + b"\n"
