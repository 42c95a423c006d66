"""Notes a rank's latest output on shared storage at each commit point, for `lost_output.py`. Must not import torch."""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import os
import stat
import time
from collections.abc import Sequence
from typing import NamedTuple

from keepstep.transparent.journal.operations import APPENDS, NEED_PATH, Effect
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.history import agent_start_ns, host_identity
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.undo.storage import AppendedTail, MountTable

# A client writes its oldest data back first, within 30 s by Linux's default. So a loss shows in the latest files.
MAX_CLOSED_FILES = 128
KEPT_NS = 600 * 10**9


class OutputFile(NamedTuple):
    """A file as its writer saw it at `seen_ns`, by that node's clock. `tail` is that of its last append."""

    size_bytes: int
    modified_ns: int
    inode: int
    seen_ns: int
    is_open: bool = False
    tail: AppendedTail | None = None


class CommittedOutput(NamedTuple):
    """The decoded result of `OutputTracker.commit`, with the files by canonical path."""

    cache: str
    committed_ns: int
    files: dict[str, OutputFile]

    @classmethod
    def decode(cls, pages: Sequence[bytes]) -> CommittedOutput:
        if not pages:
            return cls("", 0, {})
        (cache, committed_ns), entries = map(json.loads, pages)
        files = {
            path: OutputFile._make([*fields, tail and AppendedTail(*tail)])
            for path, (*fields, tail) in entries.items()
        }
        return cls(cache, committed_ns, files)


@functools.cache
def cache_identity() -> str:
    """Return a name for this node's file cache. It outlives workers, but perhaps not the agent's container."""
    return f"{host_identity()} {agent_start_ns()}"


def live_file_handlers() -> list[logging.FileHandler]:
    """Return all file handlers in the order of their creation, also those behind a queue or another handler."""
    handlers = [reference() for reference in list(logging._handlerList)]  # type: ignore[attr-defined]
    # A subclass may be in its constructor, or may never call that of `FileHandler`.
    return [
        handler
        for handler in handlers
        if isinstance(handler, logging.FileHandler) and hasattr(handler, "baseFilename")
    ]


class OutputTracker:
    """Follows the files that this rank writes.

    In a segment, the interception calls `note_change` and `note_append` under its lock. At the commit point, the
    training thread calls `begin_commit`, `note_open` or `note_descriptor` for each open file, and then `commit`.
    """

    def __init__(self) -> None:
        self._files: dict[str, OutputFile] = {}  # the latest is last
        self._changed: dict[str, AppendedTail | None] = {}  # since the last commit point
        self._positions: dict[str, int | None] = {}  # of the files that were open there
        self._open: dict[str, int | None] | None = None  # the same, while a commit point collects them
        self._page = b""

    @functools.cached_property
    def mounts(self) -> MountTable:
        return MountTable()

    def inherit(self, pages: Sequence[bytes]) -> None:
        """Go on following the predecessor's files, if their data may still be in this node's cache."""
        output = CommittedOutput.decode(pages)
        if output.cache == cache_identity():
            self._files = output.files
            self._page = pages[-1]

    def note_change(self, effect: Effect, path: str, target: str = "") -> None:
        """Note an operation that is about to happen, and that may fail."""
        if effect in APPENDS or not self.mounts.is_shared(path):
            return
        if effect is Effect.WRITE or effect is Effect.UPDATE:
            self._mark(path, None)
        elif effect in NEED_PATH:
            for name in [name for name in self._files | self._changed if paths.within(name, path)]:
                self._changed.pop(name, None)
                if self._files.pop(name, None) is not None:
                    self._page = b""
                if effect is Effect.RENAME:
                    self._mark(target + name.removeprefix(path), None)
            if effect is Effect.RENAME:
                self._mark(target, None)

    def note_append(self, descriptor: int, data: memoryview) -> None:
        """Note data that has just been written."""
        with contextlib.suppress(OSError):  # it has no position, as with a log into a pipe
            if data and (path := self._shared_path(descriptor)) is not None:
                self._mark(path, AppendedTail.of(data, os.lseek(descriptor, 0, os.SEEK_CUR)))

    def _mark(self, path: str, tail: AppendedTail | None) -> None:
        self._changed.pop(path, None)
        self._changed[path] = tail
        if len(self._changed) > MAX_CLOSED_FILES:
            oldest = next(iter(self._changed))
            del self._changed[oldest]
            self._files.pop(oldest, None)

    def _shared_path(self, descriptor: int) -> str | None:
        path = posix.readlink(f"/proc/self/fd/{descriptor}")
        return path if path.startswith("/") and self.mounts.is_shared(path) else None

    def begin_commit(self) -> None:
        """Begin to collect the open files. The captures of a warm-up or a loader worker do not count."""
        self._open = {}

    def note_open(self, path: str, position: int | None) -> None:
        """Note a file that is open for writing. With a position, it counts as unchanged until that moves."""
        if self._open is not None and self.mounts.is_shared(path):
            # Two descriptors of one file need not move together.
            self._open[path] = position if self._open.get(path, position) == position else None

    def note_descriptor(self, descriptor: int, position: int | None = None) -> None:
        """Like `note_open`, under the name that the file has now."""
        if self._open is not None and (path := self._shared_path(descriptor)) is not None:
            self.note_open(path, position)

    def commit(self) -> tuple[bytes, ...]:
        """Return the pages for the commit point's record. The second is the same object while no file changes."""
        opened = self._open or {}
        moved = [
            path
            for path in self._positions | opened
            if opened.get(path) is None or opened[path] != self._positions.get(path)
        ]
        for path in dict.fromkeys([*moved, *self._changed]):
            self._examine(path, is_open=path in opened)
        self._positions = opened
        self._open = None
        self._changed = {}
        now_ns = time.time_ns()
        closed = [path for path in reversed(self._files) if path not in opened]
        for count, path in enumerate(closed):
            if count >= MAX_CLOSED_FILES or self._files[path].seen_ns < now_ns - KEPT_NS:
                del self._files[path]
                self._page = b""
        if not self._files:
            return ()
        self._page = self._page or json.dumps(self._files).encode()
        return json.dumps([cache_identity(), now_ns]).encode(), self._page

    def _examine(self, path: str, *, is_open: bool) -> None:
        self._page = b""
        earlier = self._files.pop(path, None)
        # An NFS client sends a file's cached data before it answers this call, so nothing is lost there.
        found = paths.status(path)
        if found is None or not stat.S_ISREG(found.st_mode):
            return
        tail = self._changed.get(path)
        if path not in self._changed and earlier is not None:
            is_unchanged = (found.st_size, found.st_mtime_ns) == (earlier.size_bytes, earlier.modified_ns)
            has_grown = found.st_ino == earlier.inode and found.st_size > earlier.size_bytes
            tail = earlier.tail if is_unchanged or has_grown else None
        if tail is not None and tail.end > found.st_size:  # the file has been truncated or rotated since
            tail = None
        self._files[path] = OutputFile(
            found.st_size, found.st_mtime_ns, found.st_ino, time.time_ns(), is_open, tail
        )


#: That of this process.
output_tracker = OutputTracker()
