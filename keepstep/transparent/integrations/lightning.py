"""Lets Lightning save its checkpoints in a new directory after a resume with changes."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.transparent.census.exemptions import exempt_instances

_RESOLVE = "_ModelCheckpoint__resolve_ckpt_dir"


def _declare() -> None:
    exempt_instances("lightning_utilities.core.rank_zero.WarningCache", "the warnings that were shown")


def _install(module: ModuleType, patches: Patches) -> None:
    patches.method(module.ModelCheckpoint, "setup", _setup)


def _setup(original: Any, callback: Any, trainer: Any, *args: Any, **kwargs: Any) -> None:
    """`setup` computes the directory on every rank, and then broadcasts that of rank 0."""
    from keepstep.transparent.changes import broadcast_paths

    def broadcast() -> str:
        original(callback, trainer, *args, **kwargs)
        return str(callback.dirpath)

    if broadcast_paths.current is None:
        broadcast()
        return
    path = broadcast_paths.current.resolve(str(getattr(callback, _RESOLVE)(trainer)), broadcast)
    if path != str(callback.dirpath):
        callback.dirpath = path


INTEGRATIONS = (
    Integration(
        name="Lightning",
        distributions=("lightning", "pytorch-lightning"),
        tested=("2.6",),
        purpose="`ModelCheckpoint` takes a new directory in a resume with changes. The census ignores which warnings were shown.",
        declare=_declare,
        adapters=tuple(
            Adapter(
                module=f"{package}.callbacks.model_checkpoint",
                targets=("ModelCheckpoint.setup", f"ModelCheckpoint.{_RESOLVE}"),
                install=_install,
                consequence="a resume with changes keeps saving in the old directory",
            )
            for package in ("lightning.pytorch", "pytorch_lightning")
        ),
    ),
)
