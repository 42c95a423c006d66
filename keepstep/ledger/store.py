"""The ledger: an append-only, hash-chained SQLite table with one writer and any number of readers.

An entry is durable when `append` returns. Each entry's hash covers the previous hash, so `verify` detects
altered, removed or reordered entries. This module does not interpret the entries.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import json
import os
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, starmap
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from keepstep.controller.verify_ledger import GENESIS, entry_hash, first_flaw
from keepstep.errors import KeepstepError, UsageError
from keepstep.ledger.rundir import AccessDeniedError

FORMAT_VERSION = 1
APPLICATION_ID = 0x4B505354  # "KPST": distinguishes a ledger from other SQLite files
MAX_ENTRY_BYTES = 64 << 20  # for readers; far above the largest entry that a controller writes

_SELECT = "SELECT sequence, time_ns, kind, body, previous, hash FROM entries"
_SCHEMA = f"""
CREATE TABLE entries (
    sequence INTEGER PRIMARY KEY,
    time_ns  INTEGER NOT NULL,
    kind     TEXT NOT NULL,
    body     TEXT NOT NULL,
    previous TEXT NOT NULL,
    hash     TEXT NOT NULL
);
CREATE TABLE head (only INTEGER PRIMARY KEY CHECK (only = 1), sequence INTEGER NOT NULL, hash TEXT NOT NULL);
INSERT INTO head VALUES (1, 0, '{GENESIS}');
CREATE TRIGGER entries_are_never_changed BEFORE UPDATE ON entries
BEGIN SELECT RAISE(ABORT, 'the ledger is append-only'); END;
CREATE TRIGGER entries_are_never_removed BEFORE DELETE ON entries
BEGIN SELECT RAISE(ABORT, 'the ledger is append-only'); END;
PRAGMA application_id = {APPLICATION_ID};
PRAGMA user_version = {FORMAT_VERSION};
"""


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
    """The single writer of a ledger. Raises UsageError if the file is locked, unwritable or not a ledger."""

    def __init__(self, path: Path, *, clock_ns: Callable[[], int] = time.time_ns) -> None:
        self.path = path
        self._clock_ns = clock_ns
        self.entries_written = self.writes = 0  # by this process
        self.write_seconds = 0.0
        self._lock_fd = _take_writer_lock(path)
        try:
            self._db = _connect(path, read_only=False)
            _prepare(self._db, path)
            self.tip = _read_head(self._db)  # sequence and hash of the latest entry
            if not self.tip[1]:
                raise UsageError(f"{path} cannot be written: the ledger's head is missing")
        except BaseException:
            os.close(self._lock_fd)
            raise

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
            with self._db:
                self._db.execute("BEGIN IMMEDIATE")
                self._db.executemany("INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?)", map(row_of, written))
                self._db.execute("UPDATE head SET sequence = ?, hash = ?", (sequence, head))
        except (sqlite3.Error, OSError) as error:
            raise LedgerWriteFailed(f"cannot write {self.path}: {error}") from error
        self.tip = (sequence, head)
        self.entries_written += len(written)
        self.writes += 1
        self.write_seconds += time.perf_counter() - began_s
        return written

    def entries(self, after: int = 0) -> list[LedgerEntry]:
        """Return the entries with a sequence above `after`, oldest first."""
        return list(_select(self._db, after))

    def first(self, kind: str) -> LedgerEntry | None:
        """Return the oldest entry of this kind, if there is one."""
        return _first(self._db, kind)

    def verify(self) -> ChainVerification:
        return _verify(self._db)

    def close(self) -> None:
        """Checkpoint the write-ahead log, so that a finished ledger is a single file, and release the lock."""
        try:
            self._db.execute("PRAGMA journal_mode = DELETE")
        except sqlite3.Error:
            pass  # a reader has it open or the disk is full; the WAL file remains and no data is lost
        self._db.close()
        os.close(self._lock_fd)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def restore(path: Path, entries: Sequence[LedgerEntry]) -> None:
    """Create a ledger from another ledger's entries, keeping their hashes unverified. Raises UsageError."""
    temporary = path.with_name(f".{path.name}.new")
    temporary.unlink(missing_ok=True)
    db = _connect(temporary, read_only=False)
    try:
        _prepare(db, temporary)
        with db:
            db.execute("BEGIN IMMEDIATE")
            db.executemany("INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?)", map(row_of, entries))
            db.execute("UPDATE head SET sequence = ?, hash = ?", (entries[-1].sequence, entries[-1].hash))
        db.execute("PRAGMA journal_mode = DELETE")  # leave a single file for the rename
    except sqlite3.Error as error:
        raise _not_usable(path, error) from None
    finally:
        db.close()
    temporary.rename(path)


def row_of(entry: LedgerEntry) -> tuple[int, int, str, str, str, str]:
    """Return the entry's columns in field order."""
    return entry.sequence, entry.time_ns, entry.kind, entry.body, entry.previous, entry.hash


def _take_writer_lock(path: Path) -> int:
    """Lock the directory. Closing any descriptor of the database file itself would drop SQLite's own locks."""
    try:
        lock_fd = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise UsageError(f"cannot write a ledger in {path.parent}: {error.strerror}") from None
    try:
        fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(lock_fd)
        raise UsageError(f"{path} is being written by another controller") from None
    return lock_fd


def _prepare(db: sqlite3.Connection, path: Path) -> None:
    try:
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = FULL")
        if db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0] == 0:
            db.executescript("BEGIN IMMEDIATE;" + _SCHEMA + "COMMIT;")
    except sqlite3.Error as error:
        raise _not_usable(path, error) from None
    _check_format(db, path)


# ---- a reader -------------------------------------------------------------------------------------


class LedgerReader:
    """Read-only access to a ledger, during or after the job."""

    def __init__(self, path: Path) -> None:
        if not path.is_file():
            raise UsageError(f"there is no ledger at {path}")
        self.path = path
        self._db = _connect(path, read_only=True)
        self._db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MAX_ENTRY_BYTES)
        _check_format(self._db, path)

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Have all reads within see the ledger as of one moment. Raises KeepstepError if one of them fails."""
        try:
            with _one_moment(self._db):
                yield
        except sqlite3.DataError:
            raise UsageError(
                f"{self.path} has an entry above the limit of {MAX_ENTRY_BYTES >> 20} MiB"
            ) from None
        except sqlite3.Error as error:
            raise KeepstepError(f"{self.path} is damaged: {error}") from None

    def entries(self, after: int = 0, most: int | None = None) -> list[LedgerEntry]:
        """Return the entries with a sequence above `after`, oldest first, and at most `most`."""
        return list(islice(self.stream(after), most))

    def stream(self, after: int = 0) -> Iterator[LedgerEntry]:
        """Like `entries`, but with one entry in memory at a time. The reader must stay open."""
        return _select(self._db, after)

    def first(self, kind: str) -> LedgerEntry | None:
        """Return the oldest entry of this kind, if there is one."""
        return _first(self._db, kind)

    def verify(self, heads: Sequence[str] = ()) -> ChainVerification:
        """Verify the chain, and that it has hashes that begin with each of `heads`."""
        return _verify(self._db, heads)

    def close(self) -> None:
        self._db.close()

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


# ---- common to both -------------------------------------------------------------------------------


def _connect(path: Path, *, read_only: bool) -> sqlite3.Connection:
    if not read_only:
        # The controller writes from one helper thread and reads from others, but never concurrently.
        return sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=5.0)
    if not os.access(path, os.R_OK):
        raise AccessDeniedError(path)
    file = path.resolve()
    log = file.with_name(f"{file.name}-wal")
    for suffix in ("?mode=ro", "?mode=ro&immutable=1"):  # immutable: a finished ledger on a read-only disk
        # Immutable mode would ignore the WAL.
        if "immutable" in suffix and log.exists() and log.stat().st_size:
            raise UsageError(
                f"cannot read {path} and its write-ahead log here: copy both to a writable directory"
            )
        db = sqlite3.connect(file.as_uri() + suffix, uri=True, isolation_level=None, timeout=5.0)
        db.text_factory = _text
        try:
            db.execute("SELECT count(*) FROM sqlite_master").fetchone()
            return db
        except sqlite3.OperationalError:
            db.close()
        except sqlite3.Error as error:
            db.close()
            raise _not_usable(path, error) from None
    raise UsageError(f"cannot read {path}")


def _text(stored: bytes) -> str:
    """Decode leniently. Invalid UTF-8 means that the entry was altered, which the hash check reports."""
    return stored.decode("utf-8", "replace")


def _check_format(db: sqlite3.Connection, path: Path) -> None:
    try:
        application = db.execute("PRAGMA application_id").fetchone()[0]
        version = db.execute("PRAGMA user_version").fetchone()[0]
    except sqlite3.Error as error:
        raise _not_usable(path, error) from None
    if application != APPLICATION_ID:
        db.close()
        raise UsageError(f"{path} is not a Keepstep ledger")
    if version > FORMAT_VERSION:
        db.close()
        raise UsageError(
            f"{path} was written by a newer Keepstep (format {version}; this one reads up to "
            f"{FORMAT_VERSION}): upgrade Keepstep, or choose another --log-dir"
        )


def _not_usable(path: Path, error: Exception) -> UsageError:
    return UsageError(f"{path} cannot be used as a ledger: {error}")


def _read_head(db: sqlite3.Connection) -> tuple[int, str]:
    """Return the latest entry's sequence and hash, or (0, "") if the head row is missing."""
    found = db.execute("SELECT CAST(sequence AS INTEGER), CAST(hash AS TEXT) FROM head").fetchone()
    return (0, "") if found is None else (int(found[0]), str(found[1]))


def _select(db: sqlite3.Connection, after: int) -> Iterator[LedgerEntry]:
    return starmap(LedgerEntry, db.execute(f"{_SELECT} WHERE sequence > ? ORDER BY sequence", (after,)))


def _first(db: sqlite3.Connection, kind: str) -> LedgerEntry | None:
    row = db.execute(f"{_SELECT} WHERE kind = ? ORDER BY sequence LIMIT 1", (kind,)).fetchone()
    return None if row is None else LedgerEntry(*row)


@contextlib.contextmanager
def _one_moment(db: sqlite3.Connection) -> Iterator[None]:
    db.execute("SAVEPOINT reading")  # one snapshot of both tables, even while the writer appends
    try:
        yield
    finally:
        if db.in_transaction:
            db.execute("RELEASE reading")


class _Rows(Sequence[Any]):
    """All rows, which are read when they are needed."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db

    def __len__(self) -> int:
        return int(self._db.execute("SELECT count(*) FROM entries WHERE sequence > 0").fetchone()[0])

    def __iter__(self) -> Iterator[Any]:
        return self._db.execute(f"{_SELECT} WHERE sequence > 0 ORDER BY sequence")

    def __getitem__(self, index: Any) -> Any:
        return next(islice(self, index, None))


def _verify(db: sqlite3.Connection, heads: Sequence[str] = ()) -> ChainVerification:
    """Verify the chain and report the first invalid entry."""
    with _one_moment(db):
        rows, head = _Rows(db), _read_head(db)
        return ChainVerification(len(rows), head[1], first_flaw(rows, head, heads))
