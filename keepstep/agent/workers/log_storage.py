"""Opens the logs of the processes that an agent starts, whatever state the run directory's storage is in.

A log that cannot be opened in time is replaced by a spool: a file in shared memory, whose content the agent moves to
the real log whenever it can. Unlike a pipe, it neither blocks nor kills its writer while there is no agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import logging
import os
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

from keepstep.agent.workers.log_files import append_whole, open_for_append, punch_hole
from keepstep.system import private_files
from keepstep.system.event_loop import LoopFileThread, in_background, outcome_of
from keepstep.system.linux import SEEK_DATA
from keepstep.system.paths import exists

OPEN_WAIT_S = 5.0
RENAME_WAIT_S = 2.0
MAX_SPOOL_BYTES = 4 << 20
_SPOOL_FOLDER = "spooled-logs"

log = logging.getLogger(__name__)


class _Spool:
    """The agent's end of a spool. What has been moved or dropped is a hole. The writers share a lock on the file."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        self._moved = self._size()
        with contextlib.suppress(OSError):  # the previous agent has left no data
            start = os.lseek(self._descriptor, 0, SEEK_DATA)
            block = os.pread(self._descriptor, MAX_SPOOL_BYTES, start)
            self._moved = start + len(block) - len(block.lstrip(b"\0"))
        self._dropped = 0  # the offset up to which `trim` has freed the file

    def trim(self) -> None:
        """Drop the oldest output beyond the limit. It runs on the event loop, because `move_to` may be blocked."""
        end = self._size() - MAX_SPOOL_BYTES
        if end > max(self._moved, self._dropped):
            self._dropped = end
            punch_hole(self._descriptor, 0, end)

    def move_to(self, target: Path) -> None:
        """Append the new output to the real log. Raises OSError."""
        start = max(self._moved, self._dropped)
        data = os.pread(self._descriptor, self._size() - start, start)
        if not data:
            return
        end = start + len(data)
        data = data[max(0, self._dropped - start) :]  # `trim` may have run during the read
        if lost_bytes := end - len(data) - self._moved:
            data = (
                b"\nkeepstep: %d bytes are missing here: the log could not be written\n" % lost_bytes + data
            )
        append_whole(target, data)
        self._moved = end
        punch_hole(self._descriptor, 0, end)

    def close_if_finished(self) -> bool:
        """Close the file and return True if it has no writer left, and all of it has been moved."""
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        if self._moved < self._size():
            return False
        os.close(self._descriptor)
        return True

    def _size(self) -> int:
        return os.fstat(self._descriptor).st_size


class LogStorage:
    """The logs below `run_dir`. Call its methods on the event loop, unless they say otherwise.

    Attributes:
        thread: Moves, renames, indexes and prints the logs.
    """

    def __init__(self, run_dir: Path) -> None:
        self.run_dir = run_dir
        self.thread = LoopFileThread("keepstep-log-files")
        self._spool_dir: Path | None = None
        self._spools: dict[Path, _Spool] = {}  # by real log

    def spool_in(self, segment_dir: Path) -> None:
        """Allow spools, and continue those of the previous agent. Without this, output that has no log is dropped."""
        self._spool_dir = segment_dir / _SPOOL_FOLDER
        for path in self._spool_dir.glob("*/*"):
            self._spools[self.run_dir / path.relative_to(self._spool_dir)] = _Spool(path)

    @contextlib.asynccontextmanager
    async def opened(self, *paths: Path) -> AsyncIterator[list[int]]:
        """Provide a descriptor for each log, for a child to inherit. No failure of the storage is raised."""
        opening = asyncio.get_running_loop().run_in_executor(None, _open_all, paths)
        try:
            async with asyncio.timeout(OPEN_WAIT_S):
                descriptors = await outcome_of(opening, _close_all)
        except OSError as error:
            reason = error.strerror or f"no answer within {OPEN_WAIT_S:g} s"
            descriptors = [self._open_substitute(path, reason) for path in paths]
        try:
            yield descriptors
        finally:
            _close_all(descriptors)

    async def rename(self, targets: dict[Path, Path]) -> None:
        """Rename logs that are in use. On blocked storage, that happens after this returns. Raises OSError."""
        with contextlib.suppress(TimeoutError):
            await self.thread.call(partial(self._rename, targets), RENAME_WAIT_S)

    def trim_spools(self) -> None:
        """Keep the spools within their limit, and remove those that are finished."""
        for path, spool in list(self._spools.items()):
            with contextlib.suppress(OSError):
                spool.trim()
                if self.thread.is_idle and path in self._spools and spool.close_if_finished():
                    del self._spools[path]
                    self._spool_path(path).unlink()

    def move_spooled_output(self) -> None:
        """Call it on `thread`. What the storage refuses waits for the next call."""
        for path, spool in list(self._spools.items()):
            with contextlib.suppress(OSError):
                try:
                    spool.move_to(path)
                except FileNotFoundError:
                    private_files.make_directory(path.parent)
                    spool.move_to(path)

    def _open_substitute(self, path: Path, reason: str) -> int:
        if self._spool_dir is not None:
            with contextlib.suppress(OSError):
                spool_path = self._spool_path(path)
                self._spool_dir.mkdir(0o700, exist_ok=True)
                private_files.make_directory(spool_path.parent)
                if path not in self._spools:
                    self._spools[path] = _Spool(spool_path)
                descriptor = open_for_append(spool_path)
                fcntl.flock(descriptor, fcntl.LOCK_SH)
                log.warning("cannot open %s (%s): its output waits in memory", path, reason)
                return descriptor
        log.warning("cannot open %s (%s): its output is dropped", path, reason)
        return os.open(os.devnull, os.O_WRONLY)

    def _rename(self, targets: dict[Path, Path]) -> None:
        for path, target in targets.items():
            if path not in self._spools or exists(path):
                path.rename(target)
            if path in self._spools:
                self._spool_path(path).rename(self._spool_path(target))
                self._spools[target] = self._spools.pop(path)

    def _spool_path(self, path: Path) -> Path:
        assert self._spool_dir is not None
        return self._spool_dir / path.relative_to(self.run_dir)


def _open_all(paths: tuple[Path, ...]) -> list[int]:
    for folder in {path.parent for path in paths}:
        private_files.make_directory(folder)
    descriptors = []
    with contextlib.ExitStack() as on_error:
        for path in paths:
            descriptors.append(open_for_append(path))
            on_error.callback(os.close, descriptors[-1])
        on_error.pop_all()
    return descriptors


def _close_all(descriptors: list[int]) -> None:
    """On NFS, a close waits for the child's first writes, and reports their errors."""
    for descriptor in descriptors:
        in_background(os.close, descriptor)
