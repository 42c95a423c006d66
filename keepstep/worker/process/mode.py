"""The mode that this process's script has chosen. This module must not import torch."""

from __future__ import annotations

from keepstep.core.launch import MODEL_AWARE, TRANSPARENT
from keepstep.errors import UsageError

ALREADY_INITIALIZED = (
    "torch.distributed is already initialized: call keepstep.init() instead of dist.init_process_group(), "
    "and before any library that makes that call, such as Accelerate."
)

_chosen = ""


def chosen() -> str:
    """Return `MODEL_AWARE` or `TRANSPARENT`, or an empty string while the script may still choose."""
    return _chosen


def choose_model_aware() -> None:
    """Note that the script calls `keepstep.init()`. Raises UsageError if it is in transparent mode."""
    global _chosen
    if _chosen == TRANSPARENT:
        raise UsageError(ALREADY_INITIALIZED)
    _chosen = MODEL_AWARE


def choose_transparent() -> None:
    """Note that the script calls `init_process_group` itself."""
    global _chosen
    _chosen = TRANSPARENT
