"""The rows that a segment changes in an SQLite database: how they are recorded, and how an undo puts them back.

A replacement puts the rows back as they were at the commit point, and then runs the script's statements for real.
So they read what the lost rank read, and may insert other timestamps. Rows are journaled before their commit. Whether
that took place need not be known, because undoing a change that never happened has no effect.
"""

from __future__ import annotations

import contextlib
import json
import urllib.parse
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from keepstep.transparent import sandbox

LOCK_WAIT_S = 30.0
MAX_ROW_BYTES = 4 << 20  # of all rows that a connection changes in a segment
TOO_LARGE = "?"  # stands for a longer value
ROWID = "_rowid_"

#: SQL values in a form for JSON. Text is "t" and a blob "b", followed by the bytes in hexadecimal.
RowValues = Sequence[int | float | str | None]


class TableShape(NamedTuple):
    """A table, with the `key_length` columns that identify a row first."""

    name: str
    columns: tuple[str, ...]
    key_length: int

    def values_sql(self, prefix: str = "") -> str:
        """Return the expressions that give a row's `RowValues`. Text need not be valid Unicode."""
        columns = (prefix + quoted(column) for column in self.columns)
        return ", ".join(
            f"CASE WHEN length({column}) > {MAX_ROW_BYTES} THEN '{TOO_LARGE}' "
            f"WHEN typeof({column}) = 'text' THEN 't' || hex({column}) "
            f"WHEN typeof({column}) = 'blob' THEN 'b' || hex({column}) ELSE {column} END"
            for column in columns
        )


class RowChange(NamedTuple):
    """A row that was added or removed. An update is both."""

    table: TableShape
    is_added: bool
    values: RowValues


def quoted(name: str) -> str:
    """Return a name as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def encode(changes: Sequence[RowChange]) -> str:
    """Return the `target` of a journal entry."""
    tables = list(dict.fromkeys(change.table for change in changes))
    rows = [(tables.index(change.table), change.is_added, change.values) for change in changes]
    return json.dumps([tables, rows], separators=(",", ":"))


def _decode(text: str) -> list[RowChange]:
    shapes, rows = json.loads(text)
    tables = [TableShape(name, tuple(columns), key_length) for name, columns, key_length in shapes]
    return [RowChange(tables[table], is_added, tuple(values)) for table, is_added, values in rows]


@dataclass(slots=True)
class _RowHistory:
    """A row at the commit point, and each state that the lost rank gave it. None stands for no row."""

    table: TableShape
    key: RowValues
    original: RowValues | None
    states: set[RowValues | None] = field(default_factory=set)
    is_shared: bool = False  # another writer has changed it too


def undo_changes(path: str, encoded: Iterable[str]) -> str | None:
    """Undo results of `encode` in a database. Returns why some of its rows are not as they were, if any."""
    import sqlite3  # some builds of Python lack it

    histories = _histories([change for text in encoded for change in _decode(text)])
    address = f"file:{urllib.parse.quote(path)}?mode=rw"
    try:
        with (
            sandbox.real_files_for_native_code(),
            contextlib.closing(sqlite3.Connection(address, timeout=LOCK_WAIT_S, uri=True)) as database,
            database,
        ):
            database.execute("PRAGMA foreign_keys = OFF")
            database.execute("BEGIN IMMEDIATE")
            _restore(database, histories)
    except sqlite3.Error as error:
        return f"its changed rows cannot be put back ({error})"
    if any(history.is_shared for history in histories):
        return "another writer has changed the same row"
    return None


def _histories(changes: Sequence[RowChange]) -> list[_RowHistory]:
    histories: dict[tuple[TableShape, RowValues], _RowHistory] = {}
    for table, is_added, values in changes:
        key = values[: table.key_length]
        history = histories.setdefault((table, key), _RowHistory(table, key, None if is_added else values))
        if not is_added and values != history.original and values not in history.states:
            history.is_shared = True
        history.states.add(values if is_added else None)
    return list(histories.values())


def _restore(database: Any, histories: Sequence[_RowHistory]) -> None:
    """Remove all changed rows before any is put back, so that no unique column has a value twice."""
    changed = []
    for history in histories:
        table = history.table
        key_columns = ", ".join(map(quoted, table.columns[: table.key_length]))
        row = f"FROM {quoted(table.name)} WHERE ({key_columns}) = ({_placeholders(history.key)})"
        current = database.execute(f"SELECT {table.values_sql()} {row}", _parameters(history.key)).fetchone()
        if current == history.original:
            continue
        history.is_shared |= current not in history.states
        if not history.is_shared:
            database.execute(f"DELETE {row}", _parameters(history.key))
            changed.append(history)
    for history in changed:
        if (values := history.original) is not None:
            target = f"{quoted(history.table.name)} ({', '.join(map(quoted, history.table.columns))})"
            statement = f"INSERT OR ABORT INTO {target} VALUES ({_placeholders(values)})"
            database.execute(statement, _parameters(values))
    # AUTOINCREMENT would never give out the numbers of the undone rows again.
    if database.execute("SELECT 1 FROM sqlite_master WHERE name = 'sqlite_sequence'").fetchall():
        added = [history for history in reversed(changed) if history.original is None]
        database.executemany(
            "UPDATE sqlite_sequence SET seq = seq - 1 WHERE name = ? AND seq = ?",
            [(history.table.name, history.key[0]) for history in added],
        )


def _placeholders(values: RowValues) -> str:
    return ", ".join(
        "CAST(? AS TEXT)" if isinstance(value, str) and value[0] == "t" else "?" for value in values
    )


def _parameters(values: RowValues) -> list[object]:
    return [bytes.fromhex(value[1:]) if isinstance(value, str) else value for value in values]
