"""A ledger's two files: an SQLite database that is only ever replaced, and a tail with the newest entries.

Each line of the tail is one transaction, as a JSON list of rows. The tail begins at or before the database's end.
Nothing here locks, maps or changes a database that another process can have open. README.md gives the reasons.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import re
import secrets
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar

from keepstep.checkpoint.layout import sync
from keepstep.controller.verify_ledger import GENESIS, Row
from keepstep.errors import KeepstepError, UsageError
from keepstep.ledger.rundir import AccessDeniedError, refresh_names
from keepstep.system import private_files

FORMAT_VERSION = 1
APPLICATION_ID = 0x4B505354  # "KPST": distinguishes a ledger from other SQLite files
MAX_ENTRY_BYTES = 64 << 20  # for readers; far above the largest entry that a controller writes
RETRY_WAITS_S = (0.0, 0.02, 0.1, 0.3)

# Releases up to 0.5 changed the database in place, and left these files beside it if they were killed.
_JOURNALS = ("-wal", "-journal")
_WAL_HEADER_BYTES = 32
_ROW_TYPES = (int, int, str, str, str, str)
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

T = TypeVar("T")


def tail_of(file: Path) -> Path:
    """Return the path of a database's tail."""
    return Path(f"{file}-tail")


def tail_line(rows: Sequence[Row]) -> bytes:
    """Encode one transaction."""
    return json.dumps(rows, separators=(",", ":")).encode() + b"\n"


# ---- reading --------------------------------------------------------------------------------------


class LedgerRows(Sequence[Row]):
    """A ledger's rows as of one moment, which are read when they are needed. Raises KeepstepError.

    Attributes:
        head: The latest entry's sequence and hash, or (0, "") if the database has no head.
        tail: The rows that the database lacks.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = path.resolve()
        self._db: sqlite3.Connection | None = None
        self._last_stored: Row | None = None  # sequence and hash
        self.head = (0, "")
        self.tail: list[Row] = []
        self._retried(self._load)

    def __len__(self) -> int:
        return int(self._retried(lambda: self._query("count(*)", 0).fetchone())[0]) + len(self.tail)

    def __iter__(self) -> Iterator[Row]:
        return self.select(0)

    def __getitem__(self, index: Any) -> Any:
        return next(islice(self, index, None))

    def select(self, after: int, kind: str | None = None) -> Iterator[Row]:
        """Yield the rows with a sequence above `after`, oldest first."""
        cursor: sqlite3.Cursor | None = None

        def fetch() -> Any:
            nonlocal cursor
            if cursor is None or cursor.connection is not self._db:
                cursor = self._query("sequence, time_ns, kind, body, previous, hash", after, kind)
            return cursor.fetchone()

        while (row := self._retried(fetch)) is not None:
            after = row[0]
            yield row
        yield from (row for row in self.tail if row[0] > after and kind in (None, row[2]))

    def close(self) -> None:
        if self._db is not None:
            self._db.close()
            self._db = None

    def _load(self) -> None:
        refresh_names(self._file.parent)
        # Rows move from the tail to the database, so this order misses none.
        rows = _read_tail(tail_of(self._file))
        self._db = _open_database(self._file)
        _check_format(self._db, self._path)
        stored_head = _read_head(self._db)
        self._last_stored = self._db.execute("SELECT sequence, hash FROM entries ORDER BY 1 DESC").fetchone()
        self.tail = _rows_after(stored_head, rows) if stored_head[1] else []
        self.head = (self.tail[-1][0], self.tail[-1][5]) if self.tail else stored_head

    def _query(self, columns: str, after: int, kind: str | None = None) -> sqlite3.Cursor:
        last = self._last_stored[0] if self._last_stored else 0
        if self._db is None:
            self._db = _open_database(self._file)
            found = self._db.execute("SELECT sequence, hash FROM entries WHERE sequence = ?", (last,))
            if found.fetchone() != self._last_stored:
                raise OSError(errno.ESTALE, "another ledger has taken its place")
        condition = "sequence > :after AND sequence <= :last AND (:kind IS NULL OR kind = :kind)"
        return self._db.execute(
            f"SELECT {columns} FROM entries WHERE {condition} ORDER BY sequence",
            {"after": after, "last": last, "kind": kind},
        )

    def _retried(self, read: Callable[[], T]) -> T:
        """Call `read`, with the database reopened after a failure.

        On NFS, reads of an open file fail once another machine has replaced it. The new file has the same rows.
        """
        waits_s = iter(RETRY_WAITS_S)
        while True:
            try:
                return read()
            except (sqlite3.Error, OSError) as error:
                self.close()
                if (wait_s := next(waits_s, None)) is None:
                    raise _read_error(self._path, error) from None
                time.sleep(wait_s)


def _read_error(path: Path, error: sqlite3.Error | OSError) -> KeepstepError:
    if isinstance(error, PermissionError):
        return AccessDeniedError(Path(error.filename or path))
    if isinstance(error, OSError):
        return UsageError(f"cannot read {path}: {error.strerror or error}")
    if isinstance(error, sqlite3.DataError):
        return UsageError(f"{path} has an entry above the limit of {MAX_ENTRY_BYTES >> 20} MiB")
    if getattr(error, "sqlite_errorname", "").startswith(
        ("SQLITE_NOTADB", "SQLITE_IOERR", "SQLITE_CANTOPEN")
    ):
        return UsageError(f"{path} cannot be used as a ledger: {error}")
    return KeepstepError(f"{path} is damaged: {error}")


def _read_tail(path: Path) -> list[Row]:
    rows: list[Row] = []
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        for number, line in enumerate(file, 1):
            # An unfinished write lacks its end or some pages. If rows follow it, `_rows_after` finds the gap.
            if not line.endswith(b"\n"):
                break
            if b"\0" in line:
                continue
            try:
                batch = [tuple(row) for row in json.loads(line)]
            except (ValueError, TypeError, RecursionError):
                batch = []
            if not batch or any(tuple(map(type, row)) != _ROW_TYPES for row in batch):
                raise sqlite3.DatabaseError(f"line {number} of {path.name} is not a list of entries")
            rows += batch
    return rows


def _rows_after(head: tuple[int, str], rows: Sequence[Row]) -> list[Row]:
    """Return the rows that continue a database with this head. Raises DatabaseError at a gap or a fork."""
    if any(row[0] == head[0] and row[5] != head[1] for row in rows):
        raise sqlite3.DatabaseError(f"its tail has a different entry {head[0]}")
    later = [row for row in rows if row[0] > head[0]]
    for sequence, _, _, _, previous, digest in later:
        if (sequence - 1, previous) != head:
            raise sqlite3.DatabaseError(f"entry {sequence} in its tail does not follow entry {head[0]}")
        head = (sequence, digest)
    return later


def _has_journal(file: Path) -> bool:
    return any(os.path.exists(f"{file}{suffix}") for suffix in _JOURNALS)


def _open_database(file: Path) -> sqlite3.Connection:
    if not _has_journal(file):
        file.open("rb").close()  # SQLite does not say why it cannot open a file
        return _open_immutable(file)
    # SQLite writes to the files in order to apply a journal, and an earlier release may still be using them.
    with tempfile.TemporaryDirectory(prefix="keepstep-ledger-", ignore_cleanup_errors=True) as folder:
        copy = Path(folder, "copy")
        header = _wal_header(file)
        shutil.copyfile(file, copy)
        for suffix in _JOURNALS:
            with contextlib.suppress(FileNotFoundError):
                shutil.copyfile(f"{file}{suffix}", f"{copy}{suffix}")
        # Until its header changes, the WAL has every page that has changed in the database.
        if _wal_header(file) != header:
            raise OSError(errno.EAGAIN, "it keeps changing")
        with contextlib.closing(_open_private(copy)) as db:
            db.execute("PRAGMA journal_mode = DELETE")
        return _open_immutable(copy)


def _wal_header(file: Path) -> bytes | None:
    with contextlib.suppress(FileNotFoundError), open(f"{file}-wal", "rb") as wal:
        return wal.read(_WAL_HEADER_BYTES)
    return None


def _open_immutable(file: Path) -> sqlite3.Connection:
    db = sqlite3.connect(f"{file.as_uri()}?mode=ro&immutable=1", uri=True, check_same_thread=False)
    # Invalid UTF-8 means that the entry was altered, which the hash check reports.
    db.text_factory = lambda stored: stored.decode("utf-8", "replace")
    db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MAX_ENTRY_BYTES)
    return db


def _open_private(file: Path) -> sqlite3.Connection:
    """Open a file that no other process uses, without locks or shared memory."""
    db = sqlite3.connect(f"{file.as_uri()}?vfs=unix-none", uri=True, isolation_level=None)
    db.execute("PRAGMA locking_mode = EXCLUSIVE")
    db.execute("PRAGMA synchronous = OFF")
    return db


def _check_format(db: sqlite3.Connection, path: Path) -> None:
    application = db.execute("PRAGMA application_id").fetchone()[0]
    version = db.execute("PRAGMA user_version").fetchone()[0]
    if application != APPLICATION_ID:
        db.close()
        raise UsageError(f"{path} is not a Keepstep ledger")
    if version > FORMAT_VERSION:
        db.close()
        raise UsageError(
            f"{path} was written by a newer Keepstep (format {version}; this one reads up to "
            f"{FORMAT_VERSION}): upgrade Keepstep, or choose another --log-dir"
        )


def _read_head(db: sqlite3.Connection) -> tuple[int, str]:
    found = db.execute("SELECT CAST(sequence AS INTEGER), CAST(hash AS TEXT) FROM head").fetchone()
    return (0, "") if found is None else (int(found[0]), str(found[1]))


# ---- writing: these functions raise OSError and sqlite3.Error ---------------------------------------


def create_database(file: Path, rows: Sequence[Row]) -> None:
    """Create a ledger with these rows."""
    for suffix in ("-tail", "-shm", *_JOURNALS):  # of a database that was removed
        Path(f"{file}{suffix}").unlink(missing_ok=True)
    with replacing(file, like=file) as temporary, contextlib.closing(_open_private(temporary)) as db:
        db.executescript(f"PRAGMA journal_mode = OFF; BEGIN; {_SCHEMA} COMMIT;")
        _insert(db, rows)


def extend_database(file: Path, rows: Sequence[Row], confirm_lock: Callable[[], None]) -> None:
    """Replace the database by a copy that also has `rows`."""
    if _has_journal(file):
        # SQLite would apply the journal to any file of this name, so that must have no new pages until it is gone.
        _copy_with(file, (), confirm_lock)
        for suffix in (*_JOURNALS, "-shm"):
            Path(f"{file}{suffix}").unlink(missing_ok=True)
        sync(file.parent)
    _copy_with(file, rows, confirm_lock)


def _copy_with(file: Path, rows: Sequence[Row], confirm_lock: Callable[[], None]) -> None:
    with replacing(file, like=file) as temporary:
        if _has_journal(file):
            with contextlib.closing(_open_database(file)) as source:
                private_files.write(temporary, source.serialize())
        else:
            shutil.copyfile(file, temporary)
        with contextlib.closing(_open_private(temporary)) as db:
            db.execute("PRAGMA journal_mode = OFF")
            _insert(db, _rows_after(_read_head(db), rows))
        confirm_lock()


def _insert(db: sqlite3.Connection, rows: Sequence[Row]) -> None:
    if rows:
        db.execute("BEGIN")
        db.executemany("INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?)", rows)
        db.execute("UPDATE head SET sequence = ?, hash = ?", (rows[-1][0], rows[-1][5]))
        db.execute("COMMIT")


@contextlib.contextmanager
def replacing(path: Path, *, like: Path) -> Iterator[Path]:
    """Yield a new file with the owner and mode of `like`, and then put it durably in the place of `path`."""
    temporary = Path(f"{path}.{secrets.token_hex(4)}.tmp")
    try:
        private_files.touch(temporary, exist_ok=False)
        # Some mounts have a fixed mode, and only root may give a file away.
        with contextlib.suppress(OSError):
            model = like.stat()
            temporary.chmod(model.st_mode & 0o777 | 0o600)
            os.chown(temporary, model.st_uid if os.geteuid() == 0 else -1, model.st_gid)
        yield temporary
        sync(temporary)
        temporary.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise
    sync(path.parent)


def remove_unfinished(file: Path) -> None:
    """Remove the copies that an earlier writer was making. If it was only stopped, it cannot put them in place."""
    for name in os.listdir(file.parent):
        if re.fullmatch(rf"{re.escape(file.name)}(-tail)?\.[0-9a-f]{{8}}\.tmp", name):
            file.with_name(name).unlink(missing_ok=True)
