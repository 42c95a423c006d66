"""Finds the DDP and FSDP2 wrappers of this process, also where the script protects the model within one, or no model.

A DDP wrapper is noted when it is built; FSDP2's modules stand in a list of PyTorch's. Neither is kept alive by that.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Iterable

from torch import nn
from torch.distributed._composable_state import _module_state_mapping
from torch.distributed.fsdp import FSDPModule
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

_noted: weakref.WeakKeyDictionary[DistributedDataParallel, int] = weakref.WeakKeyDictionary()
_built: Counter[int] = Counter()  # how many, by the id of their group


def note_new_ones() -> None:
    """From now on note every DDP wrapper that is built: call it once, before the script can build one."""
    register_module_module_registration_hook(_note)


def _note(parent: nn.Module, name: str, child: nn.Module) -> None:
    if isinstance(parent, DistributedDataParallel) and parent not in _noted:
        group = id(getattr(parent, "process_group", None))
        _built[group] += 1
        _noted[parent] = _built[group]


def ordinal_of(wrapper: DistributedDataParallel) -> int | None:
    """Its number among those of its group: the same at every member, since building one communicates. None for a copy."""
    return _noted.get(wrapper)


def with_built(modules: Iterable[nn.Module] = ()) -> list[nn.Module]:
    """`modules`, and whatever the script has built around them or elsewhere: DDP wrappers and FSDP2 modules."""
    sharded = [module for module in list(_module_state_mapping) if isinstance(module, FSDPModule)]
    return [*modules, *_noted, *reversed(sharded)]  # sharding goes from the inside out: roots come first now


def reshard() -> None:
    """Have FSDP2's modules show their shards: behind a forward without a backward a root shows what it has gathered."""
    for module in with_built():
        if isinstance(module, FSDPModule):
            module.reshard()


def find_wrappers(modules: Iterable[nn.Module]) -> list[nn.Module]:
    """DDP modules and FSDP2 roots within `modules`, each once, outermost first."""
    found: list[nn.Module] = []
    beneath: set[int] = set()  # FSDP modules that belong to a root already found
    for top in modules:
        if id(top) in beneath:
            continue
        for module in top.modules():
            if id(module) in beneath:
                continue
            if isinstance(module, FSDPModule):
                assert isinstance(module, nn.Module)
                beneath |= {id(part) for part in module.modules() if isinstance(part, FSDPModule)}
                found.append(module)
            elif isinstance(module, DistributedDataParallel) and module not in found:
                found.append(module)
    return found
