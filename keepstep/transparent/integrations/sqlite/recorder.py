"""Journals the rows that one connection changes, through temporary triggers. Nothing is added to the database file.

Triggers are only created between transactions. Reading the schema inside one would take a lock, with which the
script's first write fails at once if another process is writing.
"""

from __future__ import annotations

import contextlib
import re
import sqlite3
import sys
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from keepstep.checkpoint.undo_log import LoggedEffect
from keepstep.transparent import notices
from keepstep.transparent.journal import interception
from keepstep.transparent.journal.operations import Effect
from keepstep.transparent.undo import rows
from keepstep.transparent.undo.rows import MAX_ROW_BYTES, ROWID, RowChange, TableShape, quoted
from keepstep.transparent.undo.tracker import tracker

MAX_COLUMNS = 120  # SQLite passes at most 127 arguments to a function
MAX_ROWS = 10_000  # of one connection in one segment

_FUNCTION = "keepstep_row"
_VERB = re.compile(r"(?>(?:\s|--.*|/\*[\s\S]*?\*/)*)(\w*)")
_WRITES = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE", "WITH"})
_BEGINNINGS = frozenset({"BEGIN", "SAVEPOINT"})
_ALTERS = re.compile(r"\b(ALTER|DROP)\s+(TABLE|INDEX|VIEW|TRIGGER)\b", re.IGNORECASE)
_CREATES = re.compile(
    r"\bCREATE\s+(UNIQUE\s+|VIRTUAL\s+)?(TABLE|INDEX|VIEW|TRIGGER)\b(?!\s+IF\b)", re.IGNORECASE
)
_REPLACES = re.compile(r"\bREPLACE\b(?!\s*\()", re.IGNORECASE)
_WITHOUT_ROWID = re.compile(r"\bWITHOUT\s+ROWID\b[^)]*$", re.IGNORECASE)
_ROW_STATES = {"INSERT": ("NEW",), "UPDATE": ("OLD", "NEW"), "DELETE": ("OLD",)}

_SCHEMA = "the script changes its schema during training"
_TOO_MANY = f"a step changes more than {MAX_ROWS:,} rows or {MAX_ROW_BYTES >> 20} MiB"
_UNSEEN = (
    "its changes cannot be seen, as with triggers, virtual tables, attached databases or autocommit=False"
)


def verb_of(sql: str) -> str:
    """Return the first word of a statement, in capitals."""
    found = _VERB.match(sql)
    return "" if found is None else found.group(1).upper()


def add_notice(path: str, reason: str) -> None:
    """Name a database in the status."""
    notices.add(f"a recovery may repeat or lose rows of the SQLite database {path}, because {reason}")


class _TraceFilter:
    """Keeps the recorder's work from the script's trace callback.

    SQLite reports the running statement again when a trigger starts, and for each of the trigger's statements. The
    script's own triggers and `executemany` repeat a statement too, so a repetition is held until its cause is known.
    """

    def __init__(self) -> None:
        self.callback: Callable[[str], object] | None = None
        self.is_muted = False
        self.holds_repetitions = False
        self._statement = ""
        self._held_count = 0

    def __call__(self, statement: str) -> None:
        if self.is_muted or self.callback is None:
            return
        if self.holds_repetitions and statement == self._statement:
            self._held_count += 1
            return
        self.release()
        self._statement = statement
        self.callback(statement)

    def release(self, *, dropped_count: int = 0) -> None:
        """Pass on the held repetitions, except for the last `dropped_count`."""
        count = self._held_count - dropped_count
        self._held_count = 0
        for _ in range(count):
            if self.callback is not None:
                with contextlib.suppress(Exception):  # as `sqlite3` does
                    self.callback(self._statement)


class RowRecorder:
    """Use it on the thread that uses the connection. Its errors never reach the script."""

    def __init__(self, connection: sqlite3.Connection, path: str) -> None:
        self._connection: Any = weakref.ref(connection)  # dropping it must still close it
        self._path = path
        self._tables: list[TableShape] = []
        self._schema_version: int | None = None  # for which the triggers were made
        self._has_function = False
        self._sees_replaced_rows = False
        self._in_script = False
        self._uncommitted: list[RowChange] = []
        self._seen_changes = 0
        self._trace = _TraceFilter()
        # These count within this step.
        self._counted_step: int | None = None
        self._row_count = 0
        self._row_bytes = 0
        self._reported: set[str] = set()

    @contextlib.contextmanager
    def statement(self, sql: str, *, is_script: bool) -> Iterator[None]:
        """Enclose the execution of a statement, or of a script, which may commit at any point."""
        verb = verb_of(sql)
        may_write = is_script or verb in _WRITES
        may_define = is_script or verb in ("CREATE", "ALTER", "DROP")
        alters = may_define and _ALTERS.search(sql) is not None
        is_logged = self._step() is not None
        if is_script or verb in ("COMMIT", "END", "RELEASE"):
            self.before_commit()
        if alters or (may_define and _CREATES.search(sql)):
            self._report(_SCHEMA)
        # A trigger that names a column would keep the script from dropping it.
        self._prepare(
            needs_triggers=is_logged and not (alters or self._is_full),
            may_write=may_write or verb in _BEGINNINGS,
        )
        if may_write and not self._sees_replaced_rows and _REPLACES.search(sql):
            self._report(_UNSEEN)
        unseen = self._connection().total_changes - self._seen_changes
        self._in_script = is_script
        self._trace.holds_repetitions = bool(self._tables)
        try:
            yield
        finally:
            self._in_script = False
            self._trace.holds_repetitions = False
            self._trace.release()
        # SQLite counts the rows of a statement with RETURNING only once they have been fetched.
        is_uncounted = not self._tables and verb in _WRITES and "RETURNING" in sql.upper()
        if is_uncounted or self._connection().total_changes - self._seen_changes > unseen:
            self._report(_TOO_MANY if self._is_full else _UNSEEN)

    def filter_trace(self, callback: Callable[[str], object] | None) -> None:
        """Set the connection's trace callback, so that it sees only the script's statements."""
        self._trace.callback = callback
        sqlite3.Connection.set_trace_callback(self._connection(), None if callback is None else self._trace)

    def before_commit(self) -> None:
        """Log the rows of the open transaction."""
        if (step := self._step()) is not None and self._uncommitted:
            encoded = rows.encode(self._uncommitted)
            tracker.add(step, LoggedEffect.ROWS, self._path, target=encoded)
            self._announce(Effect.ROWS, encoded)
        self._uncommitted = []

    def _announce(self, effect: Effect, text: str) -> None:
        if (journal := interception.installed()) is not None and journal.is_journaled():
            journal.announce(effect, self._path, text)

    def _step(self) -> int | None:
        """Return the step of the caller's changes if they are logged, and forget the rows of earlier steps."""
        step = tracker.step_of_change()
        if step is not None and step != self._counted_step:
            self._counted_step = step
            self._row_count = self._row_bytes = 0
            self._uncommitted = []
            self._reported = set()
        return step

    @property
    def _is_full(self) -> bool:
        return self._row_count > MAX_ROWS or self._row_bytes > MAX_ROW_BYTES

    def _report(self, reason: str) -> None:
        """Tell the status, a replacement and a resume about a change that cannot be undone."""
        if (step := self._step()) is not None and reason not in self._reported:
            self._reported.add(reason)
            add_notice(self._path, reason)
            tracker.add(step, LoggedEffect.UNRECORDED, target=f"of {self._path}, because {reason}")
            self._announce(Effect.STATEMENT, reason)

    def _on_row(self, table: int, is_added: int, is_counted: int, *values: Any) -> None:
        """Called by the triggers."""
        self._trace.release(dropped_count=2)  # the start of the trigger, and its statement
        self._seen_changes += is_counted
        if self._step() is None or self._is_full:
            self._report(_TOO_MANY)
            return
        self._row_count += is_counted
        self._row_bytes += sum(map(sys.getsizeof, values)) + MAX_ROW_BYTES * (rows.TOO_LARGE in values)
        if self._is_full:
            self._report(_TOO_MANY)
            return
        self._uncommitted.append(RowChange(self._tables[table], bool(is_added), values))
        if self._in_script or not self._connection().in_transaction:
            self.before_commit()

    # ---- the triggers ---------------------------------------------------------------------------

    def _prepare(self, *, needs_triggers: bool, may_write: bool) -> None:
        # If this fails, the statement fails too, or its changes are reported as unseen.
        with contextlib.suppress(sqlite3.Error, UnicodeError):
            is_between_transactions = not self._connection().in_transaction
            if is_between_transactions:
                self._uncommitted = []  # they were rolled back
            if not needs_triggers:
                self._drop_triggers()
            elif may_write and is_between_transactions:
                [[version]] = self._query("PRAGMA main.schema_version")
                if version != self._schema_version:
                    self._drop_triggers()
                    self._create_triggers()
                    self._schema_version = version

    def _drop_triggers(self) -> None:
        self._schema_version = None
        for number in range(len(self._tables)):
            for event in _ROW_STATES:
                self._query(f"DROP TRIGGER IF EXISTS temp.{_FUNCTION}_{number}_{event}")
        if not self._connection().in_transaction:  # or else a rollback brings them back
            self._tables = []

    def _create_triggers(self) -> None:
        if self._query("PRAGMA encoding") != [("UTF-8",)]:
            return
        if not self._has_function:
            sqlite3.Connection.create_function(self._connection(), _FUNCTION, -1, self._on_row)
            self._has_function = True
        schema = self._query("SELECT type, tbl_name, sql FROM main.sqlite_master")
        temporary = self._query("SELECT type, tbl_name, sql FROM sqlite_temp_master")
        # Undoing a change would run the script's own triggers.
        triggered = {name.lower() for kind, name, _ in schema + temporary if kind == "trigger"}
        # REPLACE only runs the triggers of the row that it removes with this setting, which could affect the script's.
        self._sees_replaced_rows = not triggered
        if not triggered:
            self._query("PRAGMA recursive_triggers = ON")
        tables = {name: sql for kind, name, sql in schema if kind == "table"}
        virtual = [name for name, sql in tables.items() if sql.startswith("CREATE VIRTUAL")]
        internal = ("sqlite_", *(f"{name}_" for name in virtual))
        for name, sql in tables.items():
            is_plain = name not in virtual and name.lower() not in triggered and not name.startswith(internal)
            if is_plain and (self._sees_replaced_rows or not _REPLACES.search(sql)):
                self._watch_table(name, has_rowid=not _WITHOUT_ROWID.search(sql))

    def _watch_table(self, name: str, *, has_rowid: bool) -> None:
        described = self._query(f"PRAGMA main.table_info({quoted(name)})")
        is_in_key = {column: key_position > 0 for _, column, *_, key_position in described}
        if len(is_in_key) > MAX_COLUMNS or ROWID in is_in_key:
            return
        key = [ROWID] if has_rowid else [column for column in is_in_key if is_in_key[column]]
        table = TableShape(name, tuple(dict.fromkeys([*key, *is_in_key])), len(key))
        number = len(self._tables)
        self._tables.append(table)
        for event, states in _ROW_STATES.items():
            calls = "".join(
                f"SELECT {_FUNCTION}({number}, {state == 'NEW':d}, {state == states[-1]:d}, "
                f"{table.values_sql(state + '.')});"
                for state in states
            )
            trigger = f"{_FUNCTION}_{number}_{event}"
            self._query(
                f"CREATE TEMP TRIGGER {trigger} AFTER {event} ON main.{quoted(name)} BEGIN {calls} END"
            )

    def _query(self, sql: str) -> list[Any]:
        """Run a statement without the script's trace callback, and its factories for rows and text."""
        connection = self._connection()
        text_factory = connection.text_factory
        connection.text_factory = str
        self._trace.is_muted = True
        try:
            return sqlite3.Cursor(connection).execute(sql).fetchall()
        finally:
            self._trace.is_muted = False
            connection.text_factory = text_factory
