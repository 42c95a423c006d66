"""Find the models of a script that declares nothing, and the names under which plain PyTorch sees their tensors."""

from __future__ import annotations

import gc
import math
import weakref
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import CellType, FrameType
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FlatParameter, FSDPModule
from torch.optim import Optimizer

from keepstep.checkpoint.export import ExportNotes
from keepstep.checkpoint.names import module_prefixes, own_tensors
from keepstep.checkpoint.pieces import ShardPosition, locate
from keepstep.transparent.capture import CommitPoint
from keepstep.transparent.checkpointing import shardings
from keepstep.transparent.checkpointing.shardings import ParameterShard, ShardBlock
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.modules import namespace_of
from keepstep.transparent.tensors.optim import zero
from keepstep.transparent.tensors.optim.optimizers import family_of, tracked_optimizers, updated_by
from keepstep.transparent.tensors.optim.traits import defers_update, grouped_parameters, parameters_of
from keepstep.worker.tensors.legacy_fsdp import parameter_groups
from keepstep.worker.tensors.wrappers import find_wrappers, with_wrappers

Path = tuple[str, ...]
_Weights = list[tuple[ParameterShard, list[Path]]]

_MAX_STAGES = 64  # a longer list is not searched for modules
_LOST = "it was lost before this save, and no survivor knew their names. Export an earlier checkpoint, or resume and save again."


@dataclass(slots=True)
class NamedTensor:
    """A tensor and all its paths, of which tied weights have several. A DTensor needs no `position`."""

    tensor: Tensor
    paths: list[Path]
    position: ShardPosition | None = None
    is_trained: bool = False  # a weight that is being trained
    is_secondary: bool = False  # see `secondary.py`


class Models:
    """The modules that hold the parameters of commit points. They are referenced weakly."""

    def __init__(self) -> None:
        self._optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._roots: list[weakref.ref[nn.Module]] = []
        self._stepping: weakref.ref[Optimizer] | None = None
        self._committed: set[int] = set()  # ids of the last committed update's parameters
        self._is_deferred = False

    def note(self, point: CommitPoint) -> None:
        """Find the model of a new optimizer: among the wrappers, or else in the script's variables."""
        self._stepping = weakref.ref(point.optimizer)
        if point.optimizer in self._optimizers and all(root() is not None for root in self._roots):
            return
        self._optimizers.add(point.optimizer)
        trained = [
            parameter for member in family_of(point.optimizer) for parameter in grouped_parameters(member)
        ]
        found = _holders(find_wrappers(with_wrappers()), trained)
        found = found or _holders(list(_modules_in(point.stack())), trained)
        self._roots = [*map(weakref.ref, _outermost([*self.roots(), *found]))]

    def committed(self) -> None:
        """Call when the commit point of the last `note` becomes the one that a checkpoint would hold."""
        if self._stepping is not None and (optimizer := self._stepping()) is not None:
            self._committed, self._is_deferred = updated_by(optimizer), defers_update(optimizer)

    def roots(self) -> list[nn.Module]:
        """Return the outermost modules, in the order of their first steps."""
        return [root for reference in self._roots if (root := reference()) is not None]

    def names(self, optimizers: Mapping[str, Optimizer]) -> tuple[list[NamedTensor], ExportNotes]:
        """Return this rank's tensors for plain PyTorch. Any thread, even during a forward pass. Never raises.

        `optimizers` are the local ones, as a mirror names them.
        """
        try:
            every = _with_others(optimizers)
            # The other partitions of a ZeroRedundancyOptimizer are out of date until its broadcast.
            stale = {
                id(parameter)
                for outer in filter(zero.is_zero, list(self._optimizers))
                for parameter in parameters_of(outer)
                if parameter.requires_grad
            } - set(map(id, _trained(optimizers)))
            weights = [
                (shard._replace(blocks=()) if id(shard.key) in stale else shard, paths)
                for shard, paths in self._weights(every, None)
            ]
            known = {id(shard.key) for shard, _ in weights}
            for owner, optimizer in optimizers.items():
                for index, parameter in enumerate(_parameters(optimizer)):
                    if id(parameter) not in known:
                        known.add(id(parameter))
                        path = (_optimizer_name(owner), "params", str(index))
                        weights.append((ParameterShard(parameter, parameter), [path]))
            notes = ExportNotes(behind=self._behind(weights, every))
            return _with_state(weights, every, notes), notes
        except Exception as error:  # a checkpoint can be resumed without the tensors' names
            return [], ExportNotes(problem=f"they could not be named ({type(error).__name__}: {error})")

    def names_in_copy(
        self, rank: int, optimizers: Mapping[str, Optimizer], copies: Mapping[str, Optimizer]
    ) -> tuple[list[NamedTensor], ExportNotes]:
        """Like `names`, for the `copies` of a rank's optimizers that its mirror gives. May raise anything."""
        is_own, counterparts = rank == dist.get_rank(), {}
        for owner, copy in copies.items():
            local, is_whole = self._parameters_on(rank, optimizers[owner])
            if len(local) == len(theirs := grouped_parameters(copy)):
                for like, parameter in zip(local, theirs, strict=True):
                    counterparts[id(like)] = parameter, is_whole or is_own
        local_weights = self._weights(optimizers, None if is_own else rank)
        notes, weights = ExportNotes(behind=self._behind(local_weights, optimizers)), []
        for shard, paths in local_weights:
            data, is_whole = counterparts.get(id(shard.key), (None, False))
            if data is None:
                shard = shard._replace(blocks=())
            elif shard.blocks is not None:
                shard = ParameterShard(data, data, shard.blocks if data.numel() == shard.data.numel() else ())
            elif position := locate(shard.key, data.shape, rank):
                shard = ParameterShard(data, data, (ShardBlock(0, tuple(data.shape), position),))
            else:
                shard = ParameterShard(data, data, None if is_whole and data.shape == shard.key.shape else ())
            weights.append((shard, paths))
        known = {id(shard.key) for shard, _ in weights if shard.blocks != ()}
        if any(parameter.numel() and id(parameter) not in known for parameter in _trained(copies)):
            notes.problem = _LOST
        return _with_state(weights, copies, notes), notes

    def _weights(self, optimizers: Mapping[str, Optimizer], rank: int | None) -> _Weights:
        """Return the models' distinct tensors. See `shardings.find_shards` for `rank`."""
        found: dict[object, tuple[ParameterShard, list[Path]]] = {}
        numbers: dict[int | None, int] = {}
        for root in self.roots():
            number = numbers.setdefault(None if shardings.is_virtual_stage(root) else id(root), len(numbers))
            for name, shard in _shards(root, _trained(optimizers), rank):
                _, paths = found.setdefault((id(shard.key), shard.blocks), (shard, []))
                paths.append((_numbered("model", number), name))
        return list(found.values())

    def _behind(self, weights: _Weights, optimizers: Mapping[str, Optimizer]) -> list[Path]:
        """Return the parameters whose update follows the committed one, in the order of their first updates."""
        order = list(dict.fromkeys(map(id, _trained(optimizers))))
        if not (places := [place for place, key in enumerate(order) if key in self._committed]):
            return []
        end = places[0] if self._is_deferred else places[-1] + 1
        updated, later = set(order[:end]), set(order[end:])
        return [
            path
            for shard, paths in weights
            if id(shard.key) in later or (shard.is_master and id(shard.key) not in updated)
            for path in paths
        ]

    def _parameters_on(self, rank: int, optimizer: Optimizer) -> tuple[list[Tensor], bool]:
        """Return this worker's counterparts of the parameters that `optimizer` has on `rank`.

        The flag says that they are a ZeRO partition. Otherwise only those that are shards are known to match.
        """
        outer: Any
        for outer in filter(zero.is_zero, list(self._optimizers)):
            if vars(outer)["optim"] is optimizer:
                if rank not in (members := dist.get_process_group_ranks(outer.process_group)):
                    return [], False
                groups = outer._partition_parameters()[members.index(rank)]
                return [parameter for group in groups for parameter in group["params"]], True
        return _parameters(optimizer), False


def named_weights(key: str, module: nn.Module, notes: ExportNotes) -> list[NamedTensor]:
    """Return this rank's part of any module, under a top-level `key`. Raises anything if a library has changed."""
    return _with_state([(shard, [(key, name)]) for name, shard in _shards(module, [], None)], {}, notes)


def _parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters even between two updates, when ZeRO-3 has emptied the groups."""
    return parameters_of(optimizer) or [key for key in list(optimizer.state) if isinstance(key, Tensor)]


def _trained(optimizers: Mapping[str, Optimizer]) -> list[Tensor]:
    return [parameter for optimizer in optimizers.values() for parameter in _parameters(optimizer)]


def _with_others(optimizers: Mapping[str, Optimizer]) -> dict[str, Optimizer]:
    """Add the optimizers of further parameters whose steps are no commit points, such as that of Megatron's experts."""
    found, trained = dict(optimizers), set(map(id, _trained(optimizers)))
    ordinal = max((int(owner.partition(".")[0]) for owner in optimizers), default=0)
    for other in tracked_optimizers():
        if vars(other).get("state") and trained.isdisjoint(map(id, _parameters(other))):
            ordinal += 1
            found[f"{ordinal}.0"] = other
    return found


def _shards(
    root: nn.Module, trained: Sequence[Tensor], rank: int | None
) -> Iterator[tuple[str, ParameterShard]]:
    """Yield this rank's part of each entry in the `state_dict` of the unsharded model."""
    sharded = _sharded_parameters(root)
    described: dict[int, dict[str, ParameterShard]] = {}
    for module, name, shard in shardings.find_shards(root, trained, rank):
        described.setdefault(id(module), {})[name] = shard
    for prefix, module in module_prefixes(root, shardings.global_names(root)):
        shards = {}
        for name, seen in own_tensors(module).items():
            if not isinstance(seen, FlatParameter):
                tensor = sharded.get(id(seen), seen)
                shards[name] = ParameterShard(tensor, tensor)
        for name, shard in (shards | described.get(id(module), {})).items():
            yield prefix + name, shard


def _with_state(
    weights: _Weights, optimizers: Mapping[str, Optimizer], notes: ExportNotes
) -> list[NamedTensor]:
    """Return the blocks of the weights and of their optimizer state. Adds to `notes` what has none."""
    named: list[NamedTensor] = []
    # The members of a family of optimizers may share a path.
    states: dict[Path, tuple[Tensor, ParameterShard]] = {}
    models: dict[Path, str] = {}

    def add(
        tensor: Tensor, paths: list[Path], blocks: Sequence[ShardBlock] | None, *, is_trained: bool = False
    ) -> None:
        if blocks is None:
            named.append(NamedTensor(tensor, paths, is_trained=is_trained))
        elif blocks and tensor.is_contiguous() and type(plain := tensor.detach()) is Tensor:
            for start, shape, position in blocks:
                block = plain.view(-1).narrow(0, start, math.prod(shape)).view(shape)
                named.append(NamedTensor(block, paths, position, is_trained))
        else:
            notes.absent += paths

    for shard, paths in weights:
        # Master weights and a mirror's copies need not require gradients.
        has_state = any(optimizer.state.get(shard.key) for optimizer in optimizers.values())
        add(
            shard.data,
            paths,
            shard.blocks,
            is_trained=shard.key.requires_grad or shard.is_master or has_state,
        )
        for owner, optimizer in optimizers.items():
            if shard.blocks == () or not isinstance(state := optimizer.state.get(shard.key), dict):
                continue
            prefix = (_optimizer_name(owner), "state", paths[0][-1])
            # Another of its models has this name too.
            if models.setdefault(prefix, paths[0][0]) != paths[0][0]:
                prefix = (*prefix[:2], ".".join(paths[0]))
            for key, value in list(state.items()):
                if isinstance(value, Tensor):
                    states[*prefix, str(key)] = value, shard
    for path, (value, shard) in states.items():
        if shard.blocks is None or (not value.ndim and shard.data.ndim):
            add(value, [path], None)
        else:  # factored or quantized state describes the shard, and has no place in the whole
            is_elementwise = value.numel() == shard.data.numel() and value.dtype.itemsize > 1
            add(value, [path], shard.blocks if is_elementwise else ())
    return named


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


def _holders(modules: Sequence[nn.Module], trained: Sequence[Tensor]) -> list[nn.Module]:
    keys, found = set(map(id, trained)), []
    for module in _outermost(modules):
        sharded = _sharded_parameters(module)
        if any(id(sharded.get(id(parameter), parameter)) in keys for parameter in module.parameters()) or any(
            id(shard.key) in keys for _, _, shard in shardings.find_shards(module, trained, None)
        ):
            found.append(module)
    return found


def _outermost(modules: Sequence[nn.Module]) -> list[nn.Module]:
    distinct = {id(module): module for module in modules}
    inner = {id(part) for module in distinct.values() for part in module.modules() if part is not module}
    return [module for key, module in distinct.items() if key not in inner]


def _modules_in(frames: Sequence[FrameType]) -> Iterator[nn.Module]:
    """Yield the modules in the frames' variables, and in the attributes of those, such as `self.model` or a list of stages."""
    values: list[Any] = list(frames[0].f_globals.values()) if frames else []
    for frame in frames:
        code = frame.f_code  # `f_locals` would keep the variables' values alive
        values += cpython.read_slots(
            frame, len({*code.co_varnames, *code.co_cellvars}) + len(code.co_freevars)
        )
    for value in values:
        if type(value) is CellType:
            value = next(iter(gc.get_referents(value)), None)
        if type(value) is OrderedDict:  # reading its attributes would change its snapshot
            continue
        for held in [value] if issubclass(type(value), nn.Module) else [value, *namespace_of(value).values()]:
            items = held if type(held) in (list, tuple) and len(held) <= _MAX_STAGES else [held]
            yield from (item for item in items if issubclass(type(item), nn.Module))
