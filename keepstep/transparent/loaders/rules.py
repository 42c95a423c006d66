"""How snapshots treat worker pools, and what must happen around a restore."""

from __future__ import annotations

import sys
from typing import Any

from keepstep.transparent.loaders.handles import Handle
from keepstep.transparent.loaders.pool import WorkerPool, running
from keepstep.transparent.snapshot import Rule

_restored: list[WorkerPool] = []


class PoolRule(Rule):
    """Always builds a new pool. The replacement's own workers were started in the sandbox, at another position."""

    def capture(self, obj: WorkerPool) -> object:
        return obj.capture()

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return WorkerPool()

    def restore(self, obj: WorkerPool, state: Any) -> None:
        obj.restore(state)
        _restored.append(obj)


class HandleRule(Rule):
    def capture(self, obj: Handle) -> object:
        return obj.pool, obj.number

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return object.__new__(cls)

    def restore(self, obj: Handle, state: Any) -> None:
        obj.pool, obj.number = state


def before_restore() -> None:
    """Stop the loader workers of this process. Call before each restore."""
    _restored.clear()
    for pool in list(running):
        pool.suspend()


def after_restore() -> str:
    """Restart the restored workers, and return why their batches may differ from the lost rank's, or "".

    Call after the final restore, once the tensors have arrived and before the script continues. Waits until the
    workers have repeated their last batches, because the script may then change memory that it shares with them.
    """
    pools = [pool for pool in _restored if not pool.finished]
    _restored.clear()
    try:
        for pool in pools:
            pool.resume()
        doubt = "; ".join(filter(None, [pool.catch_up() for pool in pools]))
    except Exception as error:  # the script gets the error too, if it still uses that loader
        doubt = f"the workers of a DataLoader could not be restarted ({error!r})"
    if doubt:
        print(f"keepstep: warning: {doubt}", file=sys.stderr, flush=True)
    return doubt
