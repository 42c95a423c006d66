"""Name a module's tensors as the `state_dict` of the same model without wrappers does."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from torch import Tensor, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from keepstep.checkpoint.pieces import KeyPath

_WRAPPED = frozenset({"_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"})


def module_paths(name: str, module: nn.Module) -> list[tuple[KeyPath, Tensor]]:
    """Return the parameters and persistent buffers with their paths. A tied weight appears once for each name.

    Unlike `state_dict`, this runs no hook and therefore no collective.
    """
    return [
        ((name, prefix + key), tensor)
        for prefix, part in module_prefixes(module)
        for key, tensor in own_tensors(part).items()
    ]


def own_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return a module's parameters and persistent buffers, without those of its children."""
    # Not by key: ZeRO-3's dictionary gathers a parameter that is looked up.
    items = [*module._parameters.items(), *module._buffers.items()]
    return {
        key: tensor
        for key, tensor in items
        if tensor is not None and key not in module._non_persistent_buffers_set
    }


def module_prefixes(
    module: nn.Module, renamed: Mapping[int, str] = {}, prefix: str = ""
) -> Iterator[tuple[str, nn.Module]]:
    """Yield a module and its descendants, each with the prefix of its tensors. `renamed` overrides their names, by id."""
    yield prefix, module
    parallel = isinstance(module, DistributedDataParallel | DataParallel)
    for key, child in module._modules.items():
        if child is not None:
            name = "" if key in _WRAPPED or (parallel and key == "module") else renamed.get(id(child), key)
            yield from module_prefixes(child, renamed, f"{prefix}{name}." if name else prefix)
