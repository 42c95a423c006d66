"""Find the models of a script that declares nothing, and the names under which plain PyTorch sees their tensors."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator, Mapping, Sequence
from types import CellType, FrameType
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.optim import Optimizer

from keepstep.checkpoint.names import module_paths
from keepstep.transparent import cpython
from keepstep.transparent.capture import CommitPoint
from keepstep.transparent.snapshot.modules import namespace_of
from keepstep.transparent.tensors import zero
from keepstep.transparent.tensors.optimizers import updated_by
from keepstep.transparent.tensors.traits import parameters_of
from keepstep.worker.tensors.legacy_fsdp import parameter_groups
from keepstep.worker.tensors.wrappers import find_wrappers, with_wrappers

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

    def weights(self) -> dict[int, tuple[Tensor, list[Path]]]:
        """Return the models' tensors with their paths, by id. Any thread, even during a forward pass."""
        found: dict[int, tuple[Tensor, list[Path]]] = {}
        for number, root in enumerate(self._alive()):
            sharded = _sharded_parameters(root)
            for path, seen in module_paths(_numbered("model", number), root):
                tensor = sharded.get(id(seen), seen)
                found.setdefault(id(tensor), (tensor, []))[1].append(path)
        return found

    def paths(self, optimizers: Mapping[str, Optimizer]) -> list[tuple[Path, Tensor]]:
        """Return what this rank contributes for plain PyTorch. `optimizers` are the local ones, as a mirror names them."""
        weights, found = self.weights(), []
        # The other partitions of a ZeroRedundancyOptimizer are out of date until its broadcast.
        for one in filter(zero.is_zero, list(self._optimizers)):
            for key in set(map(id, parameters_of(one))) - set(map(id, parameters_of(vars(one)["optim"]))):
                if key in weights and weights[key][0].requires_grad:
                    del weights[key]
        for owner, optimizer in optimizers.items():
            for index, parameter in enumerate(parameters_of(optimizer)):
                unnamed = (_optimizer_name(owner), "params", str(index))
                _, paths = weights.setdefault(id(parameter), (parameter, [unnamed]))
                found += optimizer_paths(owner, paths[0], optimizer.state.get(parameter, {}))
        return [(path, tensor) for tensor, paths in weights.values() for path in paths] + found

    def parameters_on(self, rank: int, optimizer: Optimizer) -> tuple[list[list[Tensor]], bool]:
        """Return this worker's counterparts of the parameters that `optimizer` has on `rank`, by group.

        The flag says that they are a ZeRO partition. Otherwise only those that are shards are known to match.
        """
        for one in filter(zero.is_zero, list(self._optimizers)):
            if vars(one)["optim"] is optimizer:
                outer: Any = one
                if rank not in (members := dist.get_process_group_ranks(outer.process_group)):
                    return [], False
                return [group["params"] for group in outer._partition_parameters()[members.index(rank)]], True
        return [group["params"] for group in optimizer.param_groups], False


def optimizer_paths(owner: str, parameter: Path, state: Any) -> list[tuple[Path, Tensor]]:
    """Return the tensors of one parameter's optimizer state."""
    items = state.items() if isinstance(state, dict) else ()
    prefix = (_optimizer_name(owner), "state", parameter[-1])
    return [((*prefix, str(key)), value) for key, value in items if isinstance(value, Tensor)]


def _optimizer_name(owner: str) -> str:
    return _numbered("optimizer", int(owner.partition(".")[0]))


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
