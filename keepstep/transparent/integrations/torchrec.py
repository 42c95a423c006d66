"""Protects TorchRec's models, whose embedding tables FBGEMM updates during backward."""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.transparent import library_limits

_TABLES = "SplitTableBatchedEmbeddingBagsCodegen"
_KEY_VALUE_TABLES = "SSDTableBatchedEmbeddingBags"
_OUT_OF_REACH = (
    "FBGEMM keeps embedding tables in {place}, which a snapshot cannot hold. "
    'In TorchRec, give each table ParameterConstraints(compute_kernels=["fused"]), '
    "or rely on the script's own checkpoints."
)


def _install_optimizers(module: ModuleType, patches: Patches) -> None:
    """A `CombinedOptimizer` lists the tables as its parameters, although its step changes only the dense ones."""
    from keepstep.transparent.tensors.optim.optimizers import delegating_classes

    delegating_classes.add(module.CombinedOptimizer)


def _install_tables(module: ModuleType, patches: Patches) -> None:
    patches.method(getattr(module, _TABLES), "__init__", _create_tables)


def _create_tables(original: Callable[..., None], tables: Any, /, *args: Any, **kwargs: Any) -> None:
    from keepstep.transparent.tensors.storages.embedding_tables import table_storages

    original(tables, *args, **kwargs)
    # The weights and each part of the optimizer's state have one tensor per placement, such as `momentum1_dev`.
    # Those that are not in use have at most one element.
    for name, value in (*tables.named_buffers(), *tables.named_parameters()):
        if value.is_meta or value.numel() <= 1:
            continue
        if name.endswith("_uvm"):
            library_limits.mark_unprotected(_OUT_OF_REACH.format(place="unified memory"))
        elif name.endswith(("_dev", "_host")):
            table_storages.add(value.untyped_storage())


def _install_key_value_tables(module: ModuleType, patches: Patches) -> None:
    patches.method(getattr(module, _KEY_VALUE_TABLES), "__init__", _create_key_value_tables)


def _create_key_value_tables(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    library_limits.mark_unprotected(_OUT_OF_REACH.format(place="a key-value store"))
    original(*args, **kwargs)


INTEGRATIONS = (
    Integration(
        name="TorchRec",
        distributions=("torchrec",),
        tested=("1.8", "1.9"),
        purpose="Each snapshot reads the embedding tables, which are updated during backward.",
        adapters=(
            Adapter(
                module="torchrec.optim.keyed",
                targets=("CombinedOptimizer",),
                install=_install_optimizers,
                consequence="a job that combines the tables' optimizer with others is unprotected",
            ),
            Adapter(
                module="fbgemm_gpu.split_table_batched_embeddings_ops_training",
                targets=(f"{_TABLES}.__init__",),
                install=_install_tables,
                consequence="a table that does not change in the second step is assumed constant",
            ),
            Adapter(
                module="fbgemm_gpu.tbe.ssd.training",
                targets=(f"{_KEY_VALUE_TABLES}.__init__",),
                install=_install_key_value_tables,
                consequence="only a drill can notice that a replacement lacks the tables in a key-value store",
            ),
        ),
    ),
)
