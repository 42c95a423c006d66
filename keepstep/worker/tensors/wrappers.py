"""Find all DDP and FSDP2 wrappers in this process, even if the script registered only the inner model, or
none.

DDP wrappers are tracked when they are constructed, and FSDP2 modules come from PyTorch's own registry. Both
are referenced weakly.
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

from keepstep.worker.process.uncompiled import never_compile

_ordinals: weakref.WeakKeyDictionary[DistributedDataParallel, int] = weakref.WeakKeyDictionary()
_counts: Counter[int] = Counter()  # number of wrappers, by the ID of their process group


def track_ddp_wrappers() -> None:
    """Start tracking new DDP wrappers. Call once, before the script can construct one."""
    # Compiled autograd builds a module below a compiled function. Dynamo would crash on it while it is half built.
    never_compile(_track)
    register_module_module_registration_hook(_track)


def _track(parent: nn.Module, name: str, child: nn.Module) -> None:
    if isinstance(parent, DistributedDataParallel) and parent not in _ordinals:
        group = id(getattr(parent, "process_group", None))
        _counts[group] += 1
        _ordinals[parent] = _counts[group]


def ordinal_of(wrapper: DistributedDataParallel) -> int | None:
    """Return the wrapper's construction order within its process group, or None for a copied wrapper.

    The result is the same on all members, because constructing a wrapper is a collective operation.
    """
    return _ordinals.get(wrapper)


def with_wrappers(modules: Iterable[nn.Module] = ()) -> list[nn.Module]:
    """Return `modules` followed by all DDP wrappers and FSDP2 modules in this process."""
    sharded = [module for module in list(_module_state_mapping) if isinstance(module, FSDPModule)]
    return [*modules, *_ordinals, *reversed(sharded)]  # roots are sharded last, so this puts them first


def reshard() -> None:
    """Reshard all FSDP2 modules. After a forward without a backward, a root still exposes gathered
    parameters.
    """
    for module in with_wrappers():
        if isinstance(module, FSDPModule):
            module.reshard()


def find_wrappers(modules: Iterable[nn.Module]) -> list[nn.Module]:
    """Return the distinct DDP wrappers and FSDP2 roots in `modules`, outermost first."""
    found: list[nn.Module] = []
    nested: set[int] = set()  # FSDP modules that belong to a root already found
    for top in modules:
        if id(top) in nested:
            continue
        for module in top.modules():
            if id(module) in nested:
                continue
            if isinstance(module, FSDPModule):
                assert isinstance(module, nn.Module)
                nested |= {id(part) for part in module.modules() if isinstance(part, FSDPModule)}
                found.append(module)
            elif isinstance(module, DistributedDataParallel) and module not in found:
                found.append(module)
    return found
