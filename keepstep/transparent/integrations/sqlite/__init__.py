"""SQLite: a row is written once although a replacement repeats its statement. Start with `connections`.

Tests: `tests/unit/transparent/journal/` and `tests/transparent/test_sqlite.py`.
"""

from __future__ import annotations

from types import ModuleType

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches


def _install(module: ModuleType, patches: Patches) -> None:
    from keepstep.transparent.integrations.sqlite import connections

    connections.install(patches)


def watch_connections(patches: Patches) -> None:
    """Install only the first adapter, for a model-aware script."""
    patches.on_import({"sqlite3": lambda module: _install(module, patches)})


def _register_rules(module: ModuleType, patches: Patches) -> None:
    from keepstep.transparent.integrations.sqlite import rules

    rules.register(patches)


INTEGRATIONS = (
    Integration(
        name="sqlite3",
        distributions=(),
        tested=(),
        purpose="Undoes the lost rank's last changes of rows before a replacement repeats them, and reopens connections.",
        adapters=(
            Adapter(
                module="sqlite3",
                targets=("connect", "sqlite3.dbapi2:connect"),
                install=_install,
                consequence="a replacement may write rows a second time",
                before_torch=True,
            ),
            Adapter(
                module="sqlite3",
                targets=("Connection", "Cursor"),
                install=_register_rules,
                consequence="the job is unprotected while the script holds a connection",
            ),
        ),
    ),
)
