"""`Databases`: moves a model-aware script's SQLite connections from the sandbox's copies to the real files.

SQLite refuses to write once its file has changed under it. Transparent mode reopens its connections in the restore.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent.sandbox.view import View

CONNECT_PARAMETERS = (
    "timeout",
    "detect_types",
    "isolation_level",
    "check_same_thread",
    "factory",
    "cached_statements",
    "uri",
)
_ATTRIBUTES = ("row_factory", "text_factory", "isolation_level")
_PRAGMAS = ("busy_timeout", "cache_size", "foreign_keys", "journal_mode", "synchronous", "temp_store")
_REGISTRATIONS = ("create_function", "create_aggregate", "create_window_function", "create_collation")


class Databases:
    """Create it before `native.install_in`, so that it gets the translated paths."""

    def __init__(self, view: View, patches: Patches) -> None:
        self._root = view.shadow.root
        self._opened: list[tuple[Any, str, dict[str, Any]]] = []
        self._reopenings: list[Callable[[], None]] = []
        patches.on_import({"_sqlite3": functools.partial(self._patch, patches)})

    def _patch(self, patches: Patches, module: ModuleType) -> None:
        self._sqlite = module
        patches.function(module, "connect", self._connect)

    def _connect(self, original: Any, /, database: Any, *args: Any, **kwargs: Any) -> Any:
        if self._root not in (name := os.fsdecode(database)):
            return original(database, *args, **kwargs)
        # The training thread closes it, whichever thread uses it.
        options = dict(zip(CONNECT_PARAMETERS, args, strict=False), **kwargs) | {"check_same_thread": False}
        factory = options.pop("factory", self._sqlite.Connection)
        connection = original(database, **options, factory=_remembering(factory))
        self._opened.append((connection, name.replace(self._root, "", 1), options))
        return connection

    def close(self) -> None:
        """Close the copies, which completes them. Call it in the sandbox."""
        for connection, name, options in self._opened:
            with contextlib.suppress(self._sqlite.ProgrammingError):  # the script has closed it
                attributes = {key: getattr(connection, key) for key in _ATTRIBUTES}
                attributes |= getattr(connection, "__dict__", {})  # `__init__` clears these too
                cursor = self._sqlite.Cursor(connection)
                connection.text_factory = str
                pragmas = [
                    f"PRAGMA {key}={cursor.execute(f'PRAGMA {key}').fetchall()[0][0]}" for key in _PRAGMAS
                ]
                self._sqlite.Connection.close(connection)
                self._reopenings.append(
                    functools.partial(self._reopen, connection, name, options, attributes, pragmas)
                )

    def reopen(self) -> list[str]:
        """Connect the same objects to the real files, and return warnings."""
        warnings = []
        for reopening in self._reopenings:
            try:
                reopening()
            except self._sqlite.Error as error:
                warnings.append(f"a SQLite database of the script's setup cannot be opened again: {error}")
        return warnings

    def _reopen(
        self,
        connection: Any,
        name: str,
        options: dict[str, Any],
        attributes: dict[str, Any],
        pragmas: list[str],
    ) -> None:
        self._sqlite.Connection.__init__(connection, name, **options)
        for key, value in attributes.items():
            setattr(connection, key, value)
        for registration in getattr(connection, "keepstep_registrations", ()):
            registration()
        for pragma in pragmas:
            with contextlib.suppress(self._sqlite.OperationalError):  # a transaction or a reader forbids it
                self._sqlite.Cursor(connection).execute(pragma).fetchall()


@functools.cache
def _remembering(factory: Any) -> Any:
    """Return a subclass that keeps the functions which the script registers, because SQLite does not tell them."""
    if not isinstance(factory, type):
        return factory

    def register(self: Any, name: str, /, *args: Any, **kwargs: Any) -> None:
        registration = functools.partial(getattr(factory, name), self, *args, **kwargs)
        registration()
        vars(self).setdefault("keepstep_registrations", []).append(registration)

    return type(
        factory.__name__,
        (factory,),
        {name: functools.partialmethod(register, name) for name in _REGISTRATIONS},
    )
