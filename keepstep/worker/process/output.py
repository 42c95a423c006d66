"""Keeps the storage of a worker's logs from failing or blocking its steps.

Under `keepstep run`, stdout and stderr are files in the run directory, so print() would raise on a full disk, and
hang with a file server. Once the worker has a rank, `log_thread` writes them. Output that cannot be written or queued
is dropped, and a later line in the log states how many bytes were lost.
"""

from __future__ import annotations

import atexit
import contextlib
import io
import os
import re
import stat
import sys
from functools import partial
from os import readlink  # the original, which the sandbox later replaces
from typing import Any

from keepstep.inputs.storage_errnos import FULL_ERRNOS
from keepstep.system.file_thread import FileThread

EXIT_WAIT_S = 300.0
TOO_SLOW = "the storage was too slow"

#: Makes all of a worker's writes to its logs and step reports.
log_thread = FileThread("keepstep-logs")
os.register_at_fork(after_in_child=log_thread.reset)
_files: dict[str, _LossyFile] = {}  # by stream
_own_file: _LossyFile | None = None
_is_in_background = False


class _LossyFile(io.FileIO):
    """A file that drops and counts the bytes that its storage does not take.

    Attributes:
        log: The worker's log under another descriptor, since the script may redirect this one while output is queued.
        pending_mark: A line for the console that could not be written. It precedes the next output.
    """

    # A script's `__del__` may print after this module's globals are gone.
    _write_raw = staticmethod(io.FileIO.write)

    def __init__(self, descriptor: int) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self.log: io.FileIO | None = None
        self.pending_mark = b""
        self._unqueued_bytes = 0
        self._lost_bytes = 0
        self._lost_reason = ""

    def write(self, data: Any, /) -> int:
        copy = memoryview(data).tobytes()
        if self.log is None or _path_of(self) != _path_of(self.log):
            self._write_to(self, copy, 0)
            return len(copy)
        skipped_bytes = self._unqueued_bytes
        self._unqueued_bytes = 0
        if not log_thread.run(partial(self._write_to, self.log, copy, skipped_bytes), len(copy)):
            skipped_bytes += len(copy)
            self._unqueued_bytes += skipped_bytes
        return len(copy)

    def _write_to(self, file: io.FileIO, data: bytes, skipped_bytes: int) -> None:
        if skipped_bytes:
            self._lost_bytes += skipped_bytes
            self._lost_reason = TOO_SLOW
        try:
            while self.pending_mark and file is self.log:
                self.pending_mark = self.pending_mark[self._write_raw(file, self.pending_mark) :]
            if self._lost_bytes:
                notice = f"\nkeepstep: {self._lost_bytes} bytes are missing here: {self._lost_reason}\n"
                self._write_raw(file, notice.encode())
                self._lost_bytes = 0
            while data:
                data = data[self._write_raw(file, data) :]
        except OSError as error:
            is_full = error.errno in FULL_ERRNOS
            if not is_full and file is not self.log:
                raise
            self._lost_bytes += len(data)
            self._lost_reason = "the disk was full" if is_full else str(error.strerror)


def _path_of(file: io.FileIO) -> str:
    """Return an open file's path, or "" without a descriptor. Unlike `fstat`, this never asks a file server."""
    try:
        return readlink(f"/proc/self/fd/{file.fileno()}")
    except OSError:
        return ""


def reserve_log() -> None:
    """Keep the standard error for `print_own`. Call it in the process that runs the script, before its first line."""
    global _own_file
    with contextlib.suppress(OSError):
        _own_file = _LossyFile(os.dup(2))


def print_own(text: str) -> None:
    """Write one of Keepstep's lines to the worker's log.

    A script may copy its console to a file of its own, by replacing `sys.stderr`, patching its `write` or redirecting
    its descriptor. The line passes none of these.
    """
    if _own_file is None:
        print(text, file=sys.stderr, flush=True)
    else:
        _own_file.write(f"{text}\n".encode(errors="backslashreplace"))


def _streams() -> list[tuple[str, _LossyFile]]:
    """Return each file, with the name of the stream whose log it writes."""
    return [*_files.items(), *([] if _own_file is None else [("stderr", _own_file)])]


def write_in_background(worker: int) -> None:
    """Start `log_thread`, unless that was done. A fork server must not call this, because its children would lack the thread."""
    global _is_in_background
    if _is_in_background:
        return
    _is_in_background = True
    for stream, file in _streams():
        # On blocked storage, the log of a prestarted process has not been renamed yet.
        if not file.closed and re.search(rf"/(worker-{worker}|successor-of-\d+)\.{stream}$", _path_of(file)):
            # The constructor calls fstat, which on the log itself would wait for its file server.
            log = io.FileIO(os.open(os.devnull, os.O_WRONLY), "w", closefd=False)
            os.dup2(file.fileno(), log.fileno(), inheritable=False)
            file.log = log
    log_thread.start()
    atexit.register(_finish)


def write_mark(stream: str, descriptor: int, line: bytes, *, closes: bool) -> None:
    """Append a line that decides what the console shows, so it must not be lost. `descriptor` is that of the log."""

    def keep_for_later() -> None:
        if stream in _files:
            _files[stream].pending_mark = line

    def write() -> None:
        if stream in _files:
            _files[stream].pending_mark = b""
        with contextlib.suppress(OSError):
            try:
                written = os.write(descriptor, line)
            finally:
                if closes:
                    os.close(descriptor)  # NFS reports a full quota only here
            if written == len(line):
                return
        keep_for_later()

    if not log_thread.run(write):
        keep_for_later()


def _finish() -> None:
    if log_thread.stop(EXIT_WAIT_S):
        for _, file in _streams():
            if not file.closed:
                file.write(b"")  # notes a loss at the log's end
            file.log = None


def tolerate_full_disk() -> None:
    """Make stdout and stderr tolerate a full disk, unless they are not regular files or the script replaced
    them.
    """
    for name in ("stdout", "stderr"):
        old = getattr(sys, name)
        if old is not getattr(sys, f"__{name}__") or not isinstance(old, io.TextIOWrapper):
            continue
        if isinstance(getattr(old.buffer, "raw", old.buffer), _LossyFile):
            continue
        with contextlib.suppress(OSError):  # it may be full already
            old.flush()
        try:
            if not stat.S_ISREG(os.fstat(old.fileno()).st_mode):
                continue
            file = _LossyFile(old.fileno())
        except (OSError, ValueError):
            continue
        file.name = old.name
        _files[name] = file
        unbuffered = isinstance(old.buffer, io.RawIOBase)
        new = io.TextIOWrapper(
            file if unbuffered else io.BufferedWriter(file),
            encoding=old.encoding,
            errors=old.errors,
            newline="\n",
            line_buffering=old.line_buffering,
            write_through=old.write_through,
        )
        new.mode = "w"  # type: ignore[misc]
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)
