"""The undo log: what a rank has done to files in each step, stored beside the checkpoints. Must not import torch.

A segment's journal ends with its job, but a resume must know what followed its checkpoint. So each operation is also
queued for a thread, which appends it to the rank's log. No step waits for that thread. A second thread flushes the
log, because `fsync` can take seconds on busy storage, and a kill would lose all that had been queued meanwhile.

    undo-log/rank-R/ATTEMPT.WORKER.NUMBER    Signed lines of JSON: a `LogHeader`, and then each `LoggedChange`
    undo-log/rank-R/pruned                   Empty. It has the modification time of the newest deleted file.
    undo-log/undone/ATTEMPT.STEP             Empty. A resume has undone the attempt's changes from that step on.

An attempt lasts from a start of all ranks until the next. Steps repeat between attempts, but not within one.
"""

from __future__ import annotations

import contextlib
import enum
import hmac
import json
import os
import queue
import re
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from keepstep.checkpoint import layout
from keepstep.checkpoint.signing import UntrustedError, signing_key
from keepstep.transparent.journal import storage
from keepstep.transparent.journal.operations import FileState
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.history import host_identity
from keepstep.transparent.sandbox.originals import files, posix

PRUNED = "pruned"
SYNC_INTERVAL_S = 1.0  # a lost node takes at most this much of its log with it, on storage that keeps up
MAX_QUEUED = 100_000
_FILE_INTERVAL_S = 600.0  # only whole files are deleted
# A checkpoint is created some time after its step, in an emergency save even long after.
_PRUNING_MARGIN_NS = 3600 * 10**9
_EXIT_WAIT_S = 10.0
_TOO_SLOW = "the checkpoint directory was too slow"
_HEAD_BYTES = 64
_SIGNATURE_CHARS = 16


class LoggedEffect(enum.StrEnum):
    """The kind of a `LoggedChange`. The values are stored."""

    CREATE = "create"
    ENSURE = "ensure"  # creates a directory, but would have accepted an existing one
    REWRITE = "rewrite"  # replaces the contents of a file, or changes them in place
    REMOVE = "remove"
    RENAME = "rename"
    APPEND = "append"
    WRITE = "write"  # continues a file that is not open for appending
    POSTPONED = "postponed"  # a creation by an earlier attempt, whose file a resume has left in place
    UNRECORDED = "unrecorded"  # changes are missing from the log, for the reason in `target`
    FINISHED = "finished"  # the script has returned without a stop signal
    EXIT = "exit"  # the log is complete


_ENDS = (LoggedEffect.FINISHED, LoggedEffect.EXIT)


class LoggedChange(NamedTuple):
    """A change of the file at the canonical `path`, after `step` committed steps.

    Attributes:
        target: The new name in a rename.
        start: The offset of the written bytes.
        head: The length and the CRC-32 of the first of them, if they are known.
        identity: The inode, size and modification time of a renamed file.
    """

    step: int
    time_ns: int
    kind: LoggedEffect
    path: str = ""
    target: str = ""
    start: int = 0
    size_bytes: int = 0
    head: Sequence[int] = ()
    identity: Sequence[int] = ()


class JobPlace(NamedTuple):
    """The canonical directories in which a job has started and saves. A copy of a job differs in one of them."""

    start_directory: str
    checkpoints: str


class LogHeader(NamedTuple):
    """The first line of each file."""

    host: str
    start_directory: str
    checkpoints: str


def rank_directory(checkpoints: str, rank: int) -> str:
    return f"{checkpoints}/{layout.UNDO_LOG}/rank-{rank}"


def head_of(data: bytes | memoryview) -> tuple[int, int]:
    """Return the `head` of a write."""
    first = data[:_HEAD_BYTES]
    return len(first), zlib.crc32(first)


def _signature(key: bytes, text: bytes) -> bytes:
    """A resume moves and truncates the files that a log names, so a log needs the same trust as a snapshot."""
    return hmac.digest(key, b"undo-log" + text, "sha256").hex()[:_SIGNATURE_CHARS].encode()


def read_entries(path: str, key: bytes) -> Iterator[list[object] | None]:
    """Yield the fields of each line of a log's file, or None for a damaged one. Raises OSError."""
    with files.open(path, "rb") as file:
        for line in file:
            signature, text = line[:_SIGNATURE_CHARS], line[_SIGNATURE_CHARS:]
            if hmac.compare_digest(signature, _signature(key, text)):
                yield json.loads(text)
            elif line.endswith(b"\n"):  # otherwise its writer died within the line
                yield None


class UndoLog:
    """Writes one worker's log. Any thread and any signal handler may call the `note` methods, which do not block.

    Args:
        warn: Gets a line for the worker's log, on any thread.

    Attributes:
        step: The committed steps before the running segment.
    """

    def __init__(
        self, place: JobPlace, attempt: str, *, rank: int, worker: int, warn: Callable[[str], None]
    ) -> None:
        self.step = 0
        self._place = place
        self._directory = rank_directory(place.checkpoints, rank)
        self._name = f"{attempt}.{worker}"
        self._warn = warn
        self._header = LogHeader(host_identity(), *place)
        self._queue: queue.SimpleQueue[LoggedChange | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="keepstep-undo-log", daemon=True)
        self._flusher = threading.Thread(target=self._flush, name="keepstep-undo-flush", daemon=True)
        self._is_flush_due = threading.Event()
        self._is_closed = threading.Event()
        # An emergency save may run on the training thread, within a segment.
        self._own_files = re.compile(re.escape(place.checkpoints) + r"/step-\d+-\w+-g\w+(/|$)")
        self._is_full = False
        self._has_warned = False
        # The writing thread owns the rest.
        self._key = b""
        self._path = ""  # of the newest file
        self._descriptor: int | None = None
        self._file_count = 0
        self._opened_s = 0.0
        self._failure: LoggedChange | None = None  # stands for the changes that could not be written
        self._thread.start()
        self._flusher.start()

    def note(self, kind: LoggedEffect, path: str = "", target: str = "") -> None:
        self.add(LoggedChange(self.step, time.time_ns(), kind, path, target))

    def note_rename(self, path: str, target: str, state: FileState) -> None:
        identity = (state.inode, state.size_bytes, state.modified_ns)
        self.add(
            LoggedChange(self.step, time.time_ns(), LoggedEffect.RENAME, path, target, identity=identity)
        )

    def note_write(
        self, kind: LoggedEffect, path: str, start: int, size_bytes: int, head: Sequence[int] = ()
    ) -> None:
        self.add(LoggedChange(self.step, time.time_ns(), kind, path, "", start, size_bytes, head))

    def add(self, change: LoggedChange) -> None:
        if self._own_files.match(change.path):
            return
        if self._queue.qsize() < MAX_QUEUED:
            self._is_full = False
            self._queue.put(change)
        elif not self._is_full:
            self._is_full = True
            self._queue.put(
                LoggedChange(self.step, change.time_ns, LoggedEffect.UNRECORDED, target=_TOO_SLOW)
            )

    def close(self) -> None:
        """Write the rest, at the end of the process. On storage that hangs, the log ends as after a crash."""
        self.note(LoggedEffect.EXIT)
        self._queue.put(None)
        self._thread.join(_EXIT_WAIT_S)

    # ---- the threads ----------------------------------------------------------------------------

    def _run(self) -> None:
        while True:
            batch = [self._queue.get()]
            batch += [self._queue.get() for _ in range(self._queue.qsize())]
            self._write([change for change in batch if change is not None])
            if None in batch:
                self._close_file()
                self._is_closed.set()
                self._is_flush_due.set()
                return

    def _flush(self) -> None:
        """Flush the newest file, at most once in each interval. The writing thread flushes the others as it closes them."""
        failed_path = None
        while self._is_flush_due.wait() and not self._is_closed.wait(SYNC_INTERVAL_S):
            self._is_flush_due.clear()
            path = self._path
            try:
                storage.flush(path, os.O_WRONLY)
            except OSError as error:
                # The note needs a flush too, so it is made only once for each file.
                if path != failed_path:
                    failed_path = path
                    self.note(LoggedEffect.UNRECORDED, target=str(error))
                    self._warn_once(error)

    def _write(self, changes: list[LoggedChange]) -> None:
        # A rank that changes no file has no log.
        if not self._file_count and all(change.kind in _ENDS for change in changes):
            return
        if self._failure is not None:
            changes = [self._failure._replace(step=self.step, time_ns=time.time_ns()), *changes]
        try:
            if changes:
                self._append(changes)
            self._failure = None
        except (OSError, UntrustedError) as error:
            self._close_file()
            self._failure = LoggedChange(0, 0, LoggedEffect.UNRECORDED, target=str(error))
            self._warn_once(error)

    def _warn_once(self, error: Exception) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._warn(
                f"warning: cannot write {self._directory} ({error}), so a resume may repeat rows in the "
                "script's files"
            )

    def _append(self, changes: list[LoggedChange]) -> None:
        lines: list[tuple[object, ...]] = list(changes)
        is_new = self._descriptor is None or time.monotonic() > self._opened_s + _FILE_INTERVAL_S
        if is_new:
            self._open_next_file()
            lines.insert(0, self._header)
        assert self._descriptor is not None
        texts = (json.dumps(line, separators=(",", ":")).encode() + b"\n" for line in lines)
        data = memoryview(b"".join(_signature(self._key, text) + text for text in texts))
        while data:
            data = data[os.write(self._descriptor, data) :]
        self._is_flush_due.set()
        if is_new:
            with contextlib.suppress(OSError):  # the next file tries again
                _prune(self._place.checkpoints, self._directory)

    def _open_next_file(self) -> None:
        self._close_file()
        self._key = self._key or signing_key(Path(self._place.checkpoints))
        paths.make_directories(self._directory)
        path = f"{self._directory}/{self._name}.{self._file_count}"
        self._descriptor = posix.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._path = path
        self._file_count += 1
        self._opened_s = time.monotonic()

    def _close_file(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            with contextlib.suppress(OSError):
                os.fsync(descriptor)
            with contextlib.suppress(OSError):
                os.close(descriptor)


def _prune(checkpoints: str, directory: str) -> None:
    """Delete the rank's files that precede every checkpoint which Keepstep still rotates. Raises OSError."""
    created_ns = (layout.created_ns(Path(checkpoints, name)) for name in posix.listdir(checkpoints))
    limit_ns = min(filter(None, created_ns), default=time.time_ns()) - _PRUNING_MARGIN_NS
    logs = (f"{directory}/{name}" for name in posix.listdir(directory) if name != PRUNED)
    old = {path: time_ns for path in logs if (time_ns := posix.stat(path).st_mtime_ns) < limit_ns}
    if old:
        paths.make_empty_file(f"{directory}/{PRUNED}")
        posix.utime(f"{directory}/{PRUNED}", ns=(max(old.values()),) * 2)
    for path in old:
        posix.unlink(path)
