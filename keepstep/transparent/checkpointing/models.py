"""Find the models of a script that declares nothing, and the names under which plain PyTorch sees their tensors."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator, Sequence
from types import CellType, FrameType
from typing import Any

from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.optim import Optimizer

from keepstep.checkpoint.names import module_paths
from keepstep.trainer.parallel.legacy_fsdp import parameter_groups
from keepstep.trainer.parallel.wrappers import find_wrappers, with_wrappers
from keepstep.transparent import cpython
from keepstep.transparent.capture import CommitPoint
from keepstep.transparent.snapshot.modules import namespace_of
from keepstep.transparent.tensors.layout import Layout, Role
from keepstep.transparent.tensors.optimizers import updated_by

Path = tuple[str, ...]


class Models:
    """The modules that hold the parameters of commit points. They are referenced weakly."""

    def __init__(self) -> None:
        self._optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._roots: list[weakref.ref[nn.Module]] = []

    def note(self, point: CommitPoint) -> None:
        """Find the model of a new optimizer: among the wrappers, or else in the script's variables."""
        if point.optimizer in self._optimizers and all(root() is not None for root in self._roots):
            return
        self._optimizers.add(point.optimizer)
        trained = updated_by(point.optimizer)
        found = _holders(find_wrappers(with_wrappers()), trained)
        found = found or _holders(list(_modules_in(point.stack())), trained)
        self._roots = [*map(weakref.ref, _outermost([*self._alive(), *found]))]

    def _alive(self) -> list[nn.Module]:
        return [root for reference in self._roots if (root := reference()) is not None]

    def paths(self, layout: Layout | None) -> list[tuple[Path, Tensor]]:
        """Return the models' tensors and the optimizers' state, by path. Any thread, even during a forward pass."""
        found: list[tuple[Path, Tensor]] = []
        for number, root in enumerate(self._alive()):
            sharded = _sharded_parameters(root)
            named = module_paths(_numbered("model", number), root)
            found += [(path, sharded.get(id(tensor), tensor)) for path, tensor in named]
        names = {id(tensor): path[-1] for path, tensor in reversed(found)}
        for region in layout.regions if layout is not None else ():
            owner, _, index, *keys = region.name.split("/")
            parameter = layout and layout.parameters.get(f"{owner}/{Role.PARAMETER.value}/{index}")
            optimizer = _numbered("optimizer", region.ordinal)
            if region.role is Role.STATE and id(parameter) in names:
                found.append(((optimizer, "state", names[id(parameter)], *keys), region.tensor))
            elif region.role is Role.PARAMETER and id(region.tensor) not in names:
                found.append(((optimizer, "params", index), region.tensor))
        return found


def _numbered(name: str, number: int) -> str:
    return f"{name}_{number + 1}" if number else name


def _sharded_parameters(root: nn.Module) -> dict[int, Tensor]:
    """Return FSDP's shards, by the ids of the parameters that stand in for them while they are gathered."""
    found = {}
    for module in root.modules():
        for group in parameter_groups(module._get_fsdp_state()) if isinstance(module, FSDPModule) else ():
            for one in group.fsdp_params:
                for name in ("_unsharded_param", "_sharded_post_forward_param"):
                    if (gathered := getattr(one, name, None)) is not None:
                        found[id(gathered)] = one.sharded_param
    return found


def _holders(modules: Sequence[nn.Module], parameters: set[int]) -> list[nn.Module]:
    found = []
    for module in modules:
        sharded = _sharded_parameters(module)
        if any(id(sharded.get(id(one), one)) in parameters for one in module.parameters()):
            found.append(module)
    return found


def _outermost(modules: Sequence[nn.Module]) -> list[nn.Module]:
    distinct = {id(module): module for module in modules}
    inner = {id(part) for module in distinct.values() for part in module.modules() if part is not module}
    return [module for key, module in distinct.items() if key not in inner]


def _modules_in(frames: Sequence[FrameType]) -> Iterator[nn.Module]:
    """Yield the modules in the frames' variables, and in the attributes of those, such as `self.model`."""
    values: list[Any] = list(frames[0].f_globals.values()) if frames else []
    for frame in frames:
        code = frame.f_code  # `f_locals` would keep the variables' values alive
        values += cpython.read_slots(
            frame, len({*code.co_varnames, *code.co_cellvars}) + len(code.co_freevars)
        )
    for value in values:
        if type(value) is CellType:
            value = next(iter(gc.get_referents(value)), None)
        held = [value] if issubclass(type(value), nn.Module) else list(namespace_of(value).values())
        yield from (one for one in held if issubclass(type(one), nn.Module))
