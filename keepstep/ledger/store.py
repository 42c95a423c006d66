"""The ledger: an append-only, hash-chained log with one writer, and readers on any machine.

An entry is durable when `append` returns. Each entry's hash covers the previous hash, so `verify` detects
altered, removed or reordered entries. This module does not interpret the entries. `files.py` has the stored form.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import os
import sqlite3
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, starmap
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from keepstep.controller.verify_ledger import Row, entry_hash, first_flaw
from keepstep.errors import KeepstepError, UsageError
from keepstep.ledger import files, writer_lock
from keepstep.ledger.files import LedgerRows
from keepstep.ledger.rundir import AccessDeniedError, refresh_names
from keepstep.ledger.writer_lock import LockLostError, WriterLock
from keepstep.system import private_files
from keepstep.system.paths import is_file

MERGE_INTERVAL_S = 2.0
MERGE_BYTES_PER_S = 100_000  # a merge copies the database, so a large one is merged less often
MAX_TAIL_BYTES = 1 << 20  # a longer tail is started anew after a merge

log = logging.getLogger("keepstep.ledger")


class LedgerWriteFailed(KeepstepError):  # noqa: N818 - past tense, like the event it becomes
    """Entries could not be written, usually because the disk is full. The chain is intact and the write can
    be retried.
    """


@dataclass(frozen=True, slots=True)
class LedgerEntry:
    """One ledger entry. `body` is canonical JSON text; `time_ns` is the time since the Unix epoch."""

    sequence: int
    time_ns: int
    kind: str
    body: str
    previous: str
    hash: str

    @property
    def time_s(self) -> float:
        return self.time_ns / 1e9

    def value(self) -> dict[str, Any]:
        """Parse the body into the mapping that was appended."""
        value = json.loads(self.body)
        return value if isinstance(value, dict) else {"value": value}


@dataclass(frozen=True, slots=True)
class ChainVerification:
    """The result of `verify`. `flaw` describes the first invalid entry, or is None if the chain is intact."""

    entries: int
    head: str
    flaw: str | None


def canonical(body: Mapping[str, Any]) -> str:
    """Return the canonical JSON text of a body: sorted keys, no spaces, ASCII only."""
    return json.dumps(body, sort_keys=True, separators=(",", ":"), allow_nan=False, default=_to_json)


def _to_json(value: object) -> object:
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, (set, frozenset)):
        return sorted(value)
    raise TypeError(f"{type(value).__name__} is not JSON serializable")


# ---- the writer -----------------------------------------------------------------------------------


class Ledger:
    """The single writer of a ledger. Raises KeepstepError if the file is locked, unwritable or not a ledger.

    Two threads renew the lock and merge the tail into the database, and an append waits for neither.

    Args:
        take_over: See `WriterLock`.
    """

    def __init__(
        self, path: Path, *, clock_ns: Callable[[], int] = time.time_ns, take_over: bool = False
    ) -> None:
        self.path = path
        self._file = path.resolve()
        self._clock_ns = clock_ns
        self.entries_written = self.writes = 0  # by this process
        self.kinds_written: set[str] = set()
        self.write_seconds = 0.0
        self._tail_fd: int | None = None  # None: the next append starts a new tail
        self._tail_bytes = 0
        self._tail_rows: list[Row] = []  # only replaced or extended, because the merging thread copies it
        self._has_warned = False
        self._writing = threading.Lock()
        self._closing = threading.Event()
        with contextlib.ExitStack() as on_failure:
            try:
                self._lock = WriterLock(self._file, take_over=take_over)
                on_failure.callback(self._lock.release)
                stored = self._open()
            except (sqlite3.Error, OSError) as error:
                raise UsageError(f"cannot write a ledger in {path.parent}: {_reason(error)}") from None
            on_failure.pop_all()
        self.tip = stored.head  # sequence and hash of the latest entry
        self._tail_rows = stored.tail
        self._merged = self.tip[0] - len(stored.tail)  # the database's last sequence
        self._threads = [
            threading.Thread(target=work, name="keepstep-ledger", daemon=True)
            for work in (self._keep_lock, self._keep_merging)
        ]
        for thread in self._threads:
            thread.start()

    def _open(self) -> LedgerRows:
        files.remove_unfinished(self._file)
        try:
            with self._file.open("r+b") as file:  # a cached size could be stale
                is_new = not file.read(1)
        except FileNotFoundError:
            is_new = True
        except PermissionError:
            raise AccessDeniedError(self.path) from None
        if is_new:
            files.create_database(self._file, ())
        with contextlib.closing(LedgerRows(self.path)) as stored:
            if not stored.head[1]:
                raise UsageError(f"{self.path} cannot be written: the ledger's head is missing")
            return stored

    @property
    def head(self) -> str:
        """The latest entry's hash. A copy kept elsewhere makes a rewritten chain detectable."""
        return self.tip[1]

    def append(self, kind: str, body: Mapping[str, Any]) -> LedgerEntry:
        """Append one entry durably. Raises LedgerWriteFailed and leaves the ledger unchanged on failure."""
        return self.append_all([(kind, body)])[0]

    def append_all(
        self, items: Iterable[tuple[str, Mapping[str, Any]]], time_ns: int | None = None
    ) -> list[LedgerEntry]:
        """Append entries atomically, in one transaction. `time_ns` defaults to the current time."""
        with self._writing:
            if self._closing.is_set():
                raise LedgerWriteFailed(f"cannot write {self.path}: it has been closed")
            return self._append_all(items, time_ns)

    def _append_all(
        self, items: Iterable[tuple[str, Mapping[str, Any]]], time_ns: int | None
    ) -> list[LedgerEntry]:
        began_s = time.perf_counter()
        written: list[LedgerEntry] = []
        sequence, head = self.tip
        for kind, body in items:
            sequence, text = sequence + 1, canonical(body)
            now_ns = self._clock_ns() if time_ns is None else time_ns
            entry = LedgerEntry(
                sequence, now_ns, kind, text, head, entry_hash(sequence, now_ns, kind, text, head)
            )
            written.append(entry)
            head = entry.hash
        try:
            if written:
                self._write([row_of(entry) for entry in written])
        except (OSError, KeepstepError) as error:
            raise LedgerWriteFailed(f"cannot write {self.path}: {_reason(error)}") from error
        self.tip = (sequence, head)
        self.kinds_written.update(entry.kind for entry in written)
        self.entries_written += len(written)
        self.writes += 1
        self.write_seconds += time.perf_counter() - began_s
        return written

    def _write(self, rows: Sequence[Row]) -> None:
        """Append one line to the tail, which usually takes one write and one sync."""
        try:
            self._lock.confirm(max_age_s=2 * writer_lock.RENEW_S)
        except LockLostError:
            self._close_tail()
            self._lock.regain(self._is_unchanged)
        if self._tail_bytes > MAX_TAIL_BYTES and self._tail_rows[0][0] <= self._merged:
            self._close_tail()
        fd = self._start_tail() if self._tail_fd is None else self._tail_fd
        line = files.tail_line(rows)
        try:
            done = 0
            while done < len(line):
                done += os.pwrite(fd, line[done:], self._tail_bytes + done)
            os.fdatasync(fd)
            self._lock.confirm(max_age_s=2 * writer_lock.RENEW_S)  # the write may have taken long
        except OSError:
            with contextlib.suppress(OSError):
                os.ftruncate(fd, self._tail_bytes)
            self._close_tail()  # the descriptor may be stale, and a failed sync leaves the contents unknown
            raise
        self._tail_bytes += len(line)
        self._tail_rows.extend(rows)

    def _is_unchanged(self) -> bool:
        with contextlib.closing(LedgerRows(self.path)) as stored:
            return stored.head == self.tip

    def _start_tail(self) -> int:
        """Replace the tail by a new file, which late writes of an earlier writer cannot reach."""
        merged = self._merged
        rows = [row for row in self._tail_rows if row[0] > merged]
        path = files.tail_of(self._file)
        with files.replacing(path, like=self._file) as temporary:
            size_bytes = private_files.write(temporary, b"".join(files.tail_line([row]) for row in rows))
            self._lock.confirm()
        self._tail_fd = os.open(path, os.O_WRONLY)
        self._tail_bytes = size_bytes
        self._tail_rows = rows
        return self._tail_fd

    def _close_tail(self) -> None:
        if self._tail_fd is not None:
            with contextlib.suppress(OSError):
                os.close(self._tail_fd)
            self._tail_fd = None

    def _keep_lock(self) -> None:
        while not self._closing.wait(writer_lock.RENEW_S):
            self._lock.renew()

    def _keep_merging(self) -> None:
        size_bytes = 0
        while not self._closing.wait(MERGE_INTERVAL_S + size_bytes / MERGE_BYTES_PER_S):
            if self._merged < self.tip[0]:
                self._merge()
                with contextlib.suppress(OSError):
                    size_bytes = self._file.stat().st_size

    def _merge(self) -> None:
        """Add the tail's rows to the database. After a failure they are still in the tail."""
        rows = list(self._tail_rows)
        try:
            files.extend_database(self._file, rows, self._lock.confirm)
        except (sqlite3.Error, OSError) as error:
            if not self._has_warned:
                log.warning(
                    "cannot update %s (%s): keep %s with it, which has the newest entries",
                    *(self.path, _reason(error), files.tail_of(self._file).name),
                )
            self._has_warned = True
        else:
            self._merged = rows[-1][0]
            self._has_warned = False

    def entries(self, after: int = 0) -> list[LedgerEntry]:
        """Return the entries with a sequence above `after`, oldest first."""
        return LedgerReader(self.path).entries(after)

    def first(self, kind: str) -> LedgerEntry | None:
        """Return the oldest entry of this kind, if there is one."""
        return LedgerReader(self.path).first(kind)

    def verify(self) -> ChainVerification:
        return LedgerReader(self.path).verify()

    def close(self) -> None:
        """Merge the tail, so that a finished ledger is a single file, and release the lock."""
        if self._closing.is_set():
            return
        self._closing.set()
        for thread in self._threads:
            thread.join()
        with self._writing:  # its caller may have stopped waiting for an append
            self._close_tail()
        if self._merged < self.tip[0]:
            self._merge()
        if self._merged >= self.tip[0]:
            with contextlib.suppress(OSError):
                self._lock.confirm()
                files.tail_of(self._file).unlink()
        self._lock.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def restore(path: Path, entries: Sequence[LedgerEntry]) -> None:
    """Create a ledger from another ledger's entries, with unverified hashes. Raises LedgerWriteFailed."""
    try:
        files.create_database(path.resolve(), [row_of(entry) for entry in entries])
    except (sqlite3.Error, OSError) as error:
        raise LedgerWriteFailed(f"cannot write {path}: {_reason(error)}") from None


def row_of(entry: LedgerEntry) -> tuple[int, int, str, str, str, str]:
    """Return the entry's columns in field order."""
    return entry.sequence, entry.time_ns, entry.kind, entry.body, entry.previous, entry.hash


def _reason(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)


# ---- a reader -------------------------------------------------------------------------------------


class LedgerReader:
    """Read-only access to a ledger, during or after the job. All methods raise KeepstepError."""

    def __init__(self, path: Path) -> None:
        refresh_names(path.parent)
        if not is_file(path):
            raise UsageError(f"there is no ledger at {path}")
        self.path = path
        self._frozen: LedgerRows | None = None
        LedgerRows(path).close()  # checks the format

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Have all reads within see the ledger as of one moment."""
        outer = self._frozen
        with self._rows() as self._frozen:
            try:
                yield
            finally:
                self._frozen = outer

    def _rows(self) -> contextlib.AbstractContextManager[LedgerRows]:
        if self._frozen is None:
            return contextlib.closing(LedgerRows(self.path))
        return contextlib.nullcontext(self._frozen)

    def entries(self, after: int = 0, most: int | None = None) -> list[LedgerEntry]:
        """Return the entries with a sequence above `after`, oldest first, and at most `most`."""
        return list(islice(self.stream(after), most))

    def stream(self, after: int = 0) -> Iterator[LedgerEntry]:
        """Like `entries`, but with one entry of the database in memory at a time."""
        with self._rows() as rows:
            yield from starmap(LedgerEntry, rows.select(after))

    def first(self, kind: str) -> LedgerEntry | None:
        """Return the oldest entry of this kind, if there is one."""
        with self._rows() as rows:
            return next(starmap(LedgerEntry, rows.select(0, kind)), None)

    def verify(self, heads: Sequence[str] = ()) -> ChainVerification:
        """Verify the chain, and that it has hashes that begin with each of `heads`."""
        with self._rows() as rows:
            return ChainVerification(len(rows), rows.head[1], first_flaw(rows, rows.head, heads))

    def close(self) -> None:
        """Close the database. It is open between reads only within `frozen`."""
        if self._frozen is not None:
            self._frozen.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


@dataclass(frozen=True, slots=True)
class StoredEntries:
    """The entries of a ledger, which each iteration reads anew."""

    path: Path

    def __iter__(self) -> Iterator[LedgerEntry]:
        with LedgerReader(self.path) as reader:
            yield from reader.stream()
