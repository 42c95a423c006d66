"""The connections and cursors that `sqlite3.connect` gives the script for a file. Checkpoints store both by name."""

from __future__ import annotations

import copyreg
import os
import re
import sqlite3
import sys
import threading
import traceback
import urllib.parse
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent import sandbox
from keepstep.transparent.integrations.sqlite.recorder import RowRecorder, add_notice, verb_of
from keepstep.transparent.journal import interception
from keepstep.transparent.sandbox.databases import CONNECT_PARAMETERS
from keepstep.transparent.undo.coverage import covers
from keepstep.transparent.undo.tracker import tracker

CURSOR_RESULTS = ("lastrowid", "rowcount", "description")
_PRAGMA = re.compile(r"\bPRAGMA\s+(?:main\.)?(\w+)\s*[=(][^;]*", re.IGNORECASE)
# The file stores the other settings.
_CONNECTION_PRAGMAS = re.compile(
    "automatic_index|busy_timeout|cache_size|case_sensitive_like|foreign_keys|ignore_check_constraints|journal_mode"
    "|journal_size_limit|mmap_size|query_only|read_uncommitted|recursive_triggers|reverse_unordered_selects"
    "|secure_delete|synchronous|temp_store|trusted_schema|wal_autocheckpoint"
)
_PLAIN_INSERT = re.compile(r"\bINSERT\s+INTO\b", re.IGNORECASE)
_PRIVATE_STATE = re.compile(r"\b(ATTACH\s|CREATE\s+TEMP|temp\.)", re.IGNORECASE)
_REGISTRATIONS = (
    "create_function",
    "create_aggregate",
    "create_window_function",
    "create_collation",
    "load_extension",
    "setlimit",
    "setconfig",
    "enable_load_extension",
    "set_authorizer",
    "set_progress_handler",
    "set_trace_callback",
)


@dataclass(slots=True)
class ConnectionState:
    """How to open a connection again.

    Attributes:
        calls: The method, arguments and keywords of the latest call for each setting or function.
        has_private_state: It has temporary tables or attached databases.
    """

    path: str
    options: dict[str, Any]
    recorder: RowRecorder
    thread: int = field(default_factory=threading.get_ident)
    calls: dict[str, tuple[str, tuple[Any, ...], dict[str, Any]]] = field(default_factory=dict)
    has_private_state: bool = False
    is_closed: bool = False


class JournaledCursor(sqlite3.Cursor):
    """A cursor whose changes of rows are journaled."""

    # The `CURSOR_RESULTS` of the lost rank's last statement. The base class does not let them be set.
    restored_results: dict[str, Any] | None = None

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        return self._run(super().execute, sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> Any:
        return self._run(super().executemany, sql, parameters)

    def executescript(self, sql: str, /) -> Any:
        return self._run(super().executescript, sql, is_script=True)

    def _run(self, original: Any, sql: Any, *parameters: Any, is_script: bool = False) -> Any:
        self.restored_results = None
        state: ConnectionState | None = getattr(self.connection, "keepstep_state", None)
        if state is None or state.is_closed or not isinstance(sql, str):
            return original(sql, *parameters)
        verb = verb_of(sql)
        if verb == "SELECT" and not is_script:
            return original(sql, *parameters)
        if verb == "INSERT" and sandbox.active():
            # The sandbox's copy of the database has the rows of later steps already.
            sql = _PLAIN_INSERT.sub("INSERT OR REPLACE INTO", sql, count=1)
        with state.recorder.statement(sql, is_script=is_script):
            original(sql, *parameters)
        if is_script or verb in ("PRAGMA", "CREATE", "ATTACH"):
            state.has_private_state |= _PRIVATE_STATE.search(sql) is not None
            for pragma in _PRAGMA.finditer(sql):
                if _CONNECTION_PRAGMAS.fullmatch(name := pragma.group(1).lower()):
                    state.calls[name] = ("execute", (pragma.group(),), {})
        return self


class JournaledConnection(sqlite3.Connection):
    """A connection whose changes of rows are journaled, and that a replacement can open again."""

    def begin_journal(self, path: str, options: dict[str, Any]) -> None:
        """Call once it is open."""
        self.keepstep_state = ConnectionState(path, options, RowRecorder(self, path))

    def cursor(self, factory: Any = sqlite3.Cursor) -> Any:
        original = super().cursor
        if factory is sqlite3.Cursor:
            return original(JournaledCursor)
        add_notice(self.keepstep_state.path, "the script has its own class of cursors")
        return original(factory)

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> Any:
        return self.cursor().executemany(sql, parameters)

    def executescript(self, sql: str, /) -> Any:
        return self.cursor().executescript(sql)

    def commit(self) -> None:
        self._commit_with(super().commit)

    def __exit__(self, *error: Any) -> Any:
        return self._commit_with(super().__exit__, *error)

    def __setattr__(self, name: str, value: Any) -> None:
        original = super().__setattr__
        if name in ("isolation_level", "autocommit"):
            self._commit_with(original, name, value)
        else:
            original(name, value)

    def _commit_with(self, original: Any, *arguments: Any) -> Any:
        if (state := getattr(self, "keepstep_state", None)) is not None:  # a reopened one gets it back last
            state.recorder.before_commit()
        return original(*arguments)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Use what the script has registered for the base class, which `pickle` would not find."""
        original: Any = copyreg.dispatch_table.get(sqlite3.Connection)
        return super().__reduce_ex__(protocol) if original is None else original(self)

    def close(self) -> None:
        original = super().close
        original()
        self.keepstep_state.is_closed = True


def _cursor_result(name: str) -> property:
    def get(cursor: JournaledCursor) -> Any:
        restored = cursor.restored_results
        return getattr(super(JournaledCursor, cursor), name) if restored is None else restored[name]

    return property(get)


def _remembered(name: str) -> Callable[..., Any]:
    original = getattr(sqlite3.Connection, name)

    def method(self: JournaledConnection, /, *args: Any, **kwargs: Any) -> Any:
        result = original(self, *args, **kwargs)
        if name == "set_trace_callback":
            self.keepstep_state.recorder.filter_trace(*args, *kwargs.values())
        plain = [value for value in (*args, *kwargs.values()) if isinstance(value, str | int)]
        key = f"{name}{plain}"
        calls = self.keepstep_state.calls
        calls.pop(key, None)  # they are repeated in the order of their latest calls
        calls[key] = (name, args, kwargs)
        return result

    return method


def _connect(original: Any, /, database: Any, *args: Any, **kwargs: Any) -> Any:
    options = dict(zip(CONNECT_PARAMETERS, args, strict=False), **kwargs)
    path = _file_of(os.fsdecode(database), is_uri=bool(options.get("uri")))
    with interception.bypassed():
        is_covered = path is not None and covers(path)
    if path is None or not is_covered or _is_opened_by_tracker():
        return original(database, *args, **kwargs)
    tracker.note_database(path)
    factory = options.pop("factory", sqlite3.Connection)
    reopened = getattr(factory, "reopened_connection", None)
    if factory is not sqlite3.Connection and reopened is None:
        add_notice(path, "the script has its own class of connections")
        return original(database, *args, **kwargs)
    connection = original(database, **options, factory=JournaledConnection if reopened is None else factory)
    connection.begin_journal(path, options)
    return connection


def _is_opened_by_tracker() -> bool:
    """MLflow's integration avoids repeated writes itself, for every kind of store."""
    frames = traceback.walk_stack(sys._getframe())
    return any(str(frame.f_globals.get("__name__")).startswith("mlflow.store.") for frame, _ in frames)


def _file_of(database: str, *, is_uri: bool) -> str | None:
    """Return the real path of a database, or None if it is in memory."""
    if is_uri and database.startswith("file:"):
        address = urllib.parse.urlsplit(database)
        if "mode=memory" in address.query or "vfs=memdb" in address.query:
            return None
        database = urllib.parse.unquote(address.path, errors="surrogateescape")
    return None if database in ("", ":memory:") else os.path.realpath(database)


def reopen(connection: JournaledConnection, path: str, options: dict[str, Any]) -> None:
    """Connect an object in place. This goes through `sqlite3.connect`, so that a sandbox can redirect the path."""

    def factory(*args: Any, **kwargs: Any) -> JournaledConnection:
        sqlite3.Connection.__init__(connection, *args, **kwargs)
        return connection

    vars(factory)["reopened_connection"] = connection
    sqlite3.connect(path, **{**options, "factory": factory})


def install(patches: Patches) -> None:
    """Patch `connect` under both of its names. SQLAlchemy uses the second. Either mode may come first."""
    if "lastrowid" in vars(JournaledCursor):
        return
    for name in CURSOR_RESULTS:
        patches.assign(JournaledCursor, name, _cursor_result(name))
    for name in _REGISTRATIONS:
        if hasattr(sqlite3.Connection, name):
            patches.assign(JournaledConnection, name, _remembered(name))
    # `_connect` needs the script's path, so it must run before the sandbox translates that.
    patches.stand_in(sqlite3, "connect", _connect)
    patches.assign(sqlite3.dbapi2, "connect", sqlite3.connect)
