"""The snapshot rules for connections and cursors that the script holds across steps."""

from __future__ import annotations

import contextlib
import copyreg
import gc
import sqlite3
import threading
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent.integrations.sqlite.connections import (
    CURSOR_RESULTS,
    JournaledConnection,
    JournaledCursor,
    reopen,
)
from keepstep.transparent.integrations.sqlite.recorder import add_notice
from keepstep.transparent.snapshot.rules import SnapshotRule, UncopyableError, register_rule

_ATTRIBUTES = ("isolation_level", "autocommit", "row_factory", "text_factory")
_OPEN_TRANSACTION = "a transaction is open during optimizer.step(). Commit before each step"


class _ConnectionRule(SnapshotRule):
    """Opens the file again. The replacement's own connection leads to a copy in its sandbox."""

    why_rest_is_left_out = "the rows are in the file"

    def applies(self, obj: JournaledConnection) -> bool:
        return sqlite3.Connection not in copyreg.dispatch_table

    def capture(self, obj: JournaledConnection) -> object:
        state = obj.keepstep_state
        if state.is_closed:
            return state.path, None, (), ()
        is_foreign = state.options.get("check_same_thread", True) and state.thread != threading.get_ident()
        if state.has_private_state or state.options.get("uri") or is_foreign:
            raise UncopyableError(
                f"this connection to {state.path} has temporary tables, attached databases or a URI, or belongs to "
                "another thread",
                "Close it before optimizer.step().",
            )
        attributes = tuple((name, getattr(obj, name)) for name in _ATTRIBUTES if hasattr(obj, name))
        return state.path, tuple(state.options.items()), attributes, tuple(state.calls.values())

    def omission_reason(self, obj: JournaledConnection) -> str | None:
        state = obj.keepstep_state
        if state.is_closed or not obj.in_transaction:
            return None
        add_notice(state.path, _OPEN_TRANSACTION)
        return f"a replacement would lack the uncommitted rows of {state.path}"

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        path, options, _, _ = state
        if existing is not None:
            with contextlib.suppress(sqlite3.Error):
                existing.close()
        if options is None:
            closed = JournaledConnection(":memory:")
            closed.begin_journal(path, {})
            return closed
        connection = JournaledConnection.__new__(JournaledConnection) if existing is None else existing
        reopen(connection, path, dict(options))
        return connection

    def restore(self, obj: JournaledConnection, state: Any) -> None:
        _, options, attributes, calls = state
        for name, args, kwargs in calls:
            getattr(obj, name)(*args, **kwargs)
        for name, value in attributes:
            setattr(obj, name, value)
        if options is None:
            obj.close()


class _CursorRule(SnapshotRule):
    """A cursor without unread rows."""

    why_rest_is_left_out = "its statement has ended"

    def capture(self, obj: Any) -> object:
        has_statement = any(type(part).__name__ == "Statement" for part in gc.get_referents(obj))
        if has_statement and obj.description is not None:
            raise UncopyableError("this cursor has unread rows", "Call fetchall() before optimizer.step().")
        results = tuple((name, getattr(obj, name)) for name in CURSOR_RESULTS)
        return obj.connection, obj.arraysize, obj.row_factory, results

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        connection, *_ = state
        return JournaledCursor(connection)

    def restore(self, obj: Any, state: Any) -> None:
        _, obj.arraysize, obj.row_factory, results = state
        obj.restored_results = dict(results)


def register(patches: Patches) -> None:
    """Register both rules."""
    register_rule(JournaledConnection, _ConnectionRule(), patches)
    register_rule(JournaledCursor, _CursorRule(), patches)
