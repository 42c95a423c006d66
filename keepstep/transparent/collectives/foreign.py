"""Notices communication that bypasses the process groups, which Keepstep can neither log nor reconnect."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.patching.patches import Patches

_REASON = "the script communicates through {name}, which a recovery cannot reconnect. Use NCCL's collectives instead."
# By module: its name for users, and the functions or methods that set up connections.
_ENTRY_POINTS = {
    "torch.distributed._symmetric_memory": (
        "symmetric memory",
        "empty rendezvous get_symm_mem_workspace get_mem_pool",
    ),
    "deep_ep": ("DeepEP", "Buffer.__init__ ElasticBuffer.__init__ HybridEPBuffer.__init__"),
    "nvshmem.core": ("NVSHMEM", "init"),
    "transformer_engine.pytorch.module.base": (
        "Transformer Engine's tensor-parallel overlap",
        "initialize_ub",
    ),
}

_used: list[str] = []


def reason() -> str:
    """Return why the job cannot be protected, or ""."""
    return _REASON.format(name=_used[0]) if _used else ""


def install() -> None:
    """Watch the entry points, once the script imports them."""
    Patches().on_import(
        {module: functools.partial(_watch, *found) for module, found in _ENTRY_POINTS.items()}
    )


def _watch(name: str, paths: str, module: ModuleType) -> None:
    for path in paths.split():
        owner_name, _, attribute = path.rpartition(".")
        owner = getattr(module, owner_name, None) if owner_name else module
        if owner is not None and hasattr(owner, attribute):
            setattr(owner, attribute, _noting(name, getattr(owner, attribute)))


def _noting(name: str, original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def noted(*args: Any, **kwargs: Any) -> Any:
        _used[:] = _used or [name]
        return original(*args, **kwargs)

    return noted
