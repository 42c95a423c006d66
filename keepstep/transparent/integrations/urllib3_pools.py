"""Lets a script keep a `requests.Session`, or another user of urllib3, across steps."""

from __future__ import annotations

import weakref
from types import ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.transparent.census.exemptions import exempt


def _install(module: ModuleType, patches: Patches) -> None:
    from keepstep.transparent.snapshot.rules import SnapshotRule, register_rule

    class ConnectionPools(SnapshotRule):
        """A pool that has held an open connection. Its state is its size, or None once closed, and its settings."""

        why_rest_is_left_out = (
            "a server may close an idle connection at any time, and the pool then opens another"
        )

        def __init__(self) -> None:
            self._pools: weakref.WeakSet[Any] = weakref.WeakSet()

        def applies(self, obj: Any) -> bool:
            return obj in self._pools

        def start_applying(self, obj: Any) -> bool:
            self._pools.add(obj)
            return True

        def capture(self, obj: Any) -> object:
            settings = tuple(item for item in vars(obj).items() if item[0] not in ("pool", "num_connections"))
            return None if obj.pool is None else obj.pool.maxsize, settings

        def restore(self, obj: Any, state: Any) -> None:
            size, settings = state
            if vars(obj):  # the warm-up's pool
                obj.close()
            vars(obj).update(settings, num_connections=0, pool=None)
            if size is not None:
                obj.pool = obj.QueueCls(size)
                for _ in range(size):
                    obj.pool.put(None)  # stands for a connection that is yet to be opened
            self._pools.add(obj)

    register_rule(module.HTTPConnectionPool, ConnectionPools(), patches)


INTEGRATIONS = (
    Integration(
        name="urllib3",
        distributions=("urllib3",),
        tested=("2.8",),
        purpose="Leaves idle HTTP connections, such as those of a `requests.Session`, out of snapshots.",
        declare=lambda: exempt("urllib3", "connection pools"),
        adapters=(
            Adapter(
                module="urllib3.connectionpool",
                targets=("HTTPConnectionPool.QueueCls", "HTTPConnectionPool.close"),
                install=_install,
                consequence="a script that keeps an HTTP connection open across steps is unprotected",
            ),
        ),
    ),
)
