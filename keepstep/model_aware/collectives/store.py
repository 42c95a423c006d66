"""The default store of model-aware mode. All ranks share it, and its first use ends protection."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch.distributed as dist

from keepstep.core.timeouts import MAX_TIMEOUT_S
from keepstep.worker.groups.script_store import ScriptStore, StoreCall
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.session.session import Session

_USES_STORE = "the script uses the default store, whose keys a recovery loses. Use collectives instead"
_PREFIX = "script/"


def create_default_store(session: Session) -> dist.Store:
    """Return a store that uses the generation's. A warm-up has one of its own."""
    private = dist.HashStore()

    def request(call: StoreCall) -> Any:
        if session.warming_up or session.store is None:
            return call.run_on(private)
        if not session.checks.disabled:
            session.disable_protection(_USES_STORE)
        try:
            return _run(session.store, call)
        except TimeoutError as error:
            raise dist.DistStoreError(str(error)) from None

    return ScriptStore(request, dist.constants.default_pg_timeout)


def _run(store: AgentStore, call: StoreCall) -> Any:
    keys = [_PREFIX + key for key in call.keys]
    others = call.arguments[1:]
    match call.method:
        case "set" | "add" | "compare_set" | "delete_key":
            return getattr(store, call.method)(keys[0], *others)
        case "check":
            return not keys or store.check(keys)
        case "multi_set":
            return store.multi_set(keys, *others)  # type: ignore[attr-defined]
        case "get" | "multi_get" | "wait":
            timeout: timedelta = others[0] if others else call.timeout
            timeout_s = min(timeout.total_seconds() or MAX_TIMEOUT_S, MAX_TIMEOUT_S)
            values = [store.get_within(key, timeout_s) for key in keys]
            return values[0] if call.method == "get" else values
    raise NotImplementedError(f"the default store has no {call.method}() in model-aware mode")
