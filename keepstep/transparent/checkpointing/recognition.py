"""Recognizes a checkpoint that an unmodified script has saved by itself, and whether the script has loaded it.

Two checks use this, and a mistake costs each of them something else. So there are two tests for a file:

| Check | Test | Reason |
|---|---|---|
| `own_checkpoints.py`, before a resume | `may_be_checkpoint` | If it missed one, the job would fall behind that checkpoint. |
| `restarting/`, for an unprotected script | `is_saved_state` | If it took another file for one, the job could restart from step 0. |

Must not import torch.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent.sandbox import checkpoints, places
from keepstep.transparent.sandbox.inputs.start_checkpoints import holds_training_state, is_complete_file

#: The number of files and directories after which a search for a checkpoint ends.
MAX_SEARCHED_ENTRIES = 20_000
#: The name of one of Keepstep's snapshots. A script may save beside them, in --checkpoint-dir.
SNAPSHOT_NAME = re.compile(r"step-\d+-\w+-g\w+")
# `from_pretrained` and torch.distributed.checkpoint load these without calling `load_state_dict`.
_LOADED_IN_PLACE = re.compile(r"(model[-\dof]*\.(safetensors|bin)|\.distcp|/\.metadata)$")


def may_be_checkpoint(path: str, found: os.stat_result) -> bool:
    """Return whether a file has the name or the format of a checkpoint. It may be incomplete."""
    if not stat.S_ISREG(found.st_mode) or path.endswith(".json") or places.is_shared_with_job(path):
        return False
    try:
        return _LOADED_IN_PLACE.search(path) is not None or checkpoints.is_checkpoint(path)
    except OSError:  # the script cannot read it either
        return False


def is_saved_state(path: str, found: os.stat_result) -> bool:
    """Return whether a file holds training state, and is complete. Raises OSError."""
    return (
        stat.S_ISREG(found.st_mode)
        and holds_training_state(path, path, found.st_size)
        and is_complete_file(path)
    )


def count_updates() -> int | None:
    """Return the highest step counter of the script's optimizers, or None if none has counted. SGD never does."""
    from keepstep.transparent.tensors.optim.optimizers import tracked_optimizers

    counts = [0]
    for optimizer in tracked_optimizers():
        with contextlib.suppress(Exception):  # a library's optimizer may keep any kind of state
            counts.append(max(int(state["step"]) for state in optimizer.state.values() if state))
    return max(counts) or None


class LoadEvidence:
    """Tells whether a setup has loaded a checkpoint, and not merely opened its files.

    Args:
        counts_failed_loads: Whether a call of `load_state_dict` counts even if it raises.
    """

    def __init__(self, *, counts_failed_loads: bool) -> None:
        self._counts_failed_loads = counts_failed_loads
        self._has_read = False
        self._has_loaded_weights = False

    def watch_modules(self, patches: Patches) -> None:
        """Observe `Module.load_state_dict` for as long as `patches` last. A call counts only after a `note_read`."""

        def patch(torch: ModuleType) -> None:
            patches.method(torch.nn.Module, "load_state_dict", self._load_state_dict)

        patches.on_import({"torch": patch})

    def note_read(self, path: str) -> None:
        """Note that the script opens a file of one of its checkpoints."""
        self._has_read = True
        self._has_loaded_weights |= _LOADED_IN_PLACE.search(path) is not None

    def has_loaded(self, *, has_updates: bool) -> bool:
        """Return whether the script has read a checkpoint, and then has weights or an optimizer's state from it.

        Args:
            has_updates: Whether `count_updates` finds any before the script's first update.
        """
        return self._has_read and (self._has_loaded_weights or has_updates)

    def _load_state_dict(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._counts_failed_loads:
            self._has_loaded_weights |= self._has_read
        result = original(*args, **kwargs)
        self._has_loaded_weights |= self._has_read
        return result
