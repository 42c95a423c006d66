"""Name a module's tensors as the `state_dict` of the same model without wrappers does."""

from __future__ import annotations

from collections.abc import Iterator

from torch import Tensor, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from keepstep.checkpoint.pieces import KeyPath

_WRAPPED = frozenset({"_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"})


def module_paths(name: str, module: nn.Module) -> list[tuple[KeyPath, Tensor]]:
    """Return the parameters and persistent buffers with their paths. A tied weight appears once for each name.

    Unlike `state_dict`, this runs no hook and therefore no collective.
    """
    return [((name, key), tensor) for key, tensor in _entries(module, "")]


def _entries(module: nn.Module, prefix: str) -> Iterator[tuple[str, Tensor]]:
    for key, tensor in (module._parameters | module._buffers).items():
        if tensor is not None and key not in module._non_persistent_buffers_set:
            yield prefix + key, tensor
    parallel = isinstance(module, DistributedDataParallel | DataParallel)
    for key, child in module._modules.items():
        if child is not None:
            wrapped = key in _WRAPPED or (parallel and key == "module")
            yield from _entries(child, prefix if wrapped else f"{prefix}{key}.")
