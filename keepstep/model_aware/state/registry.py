"""The registry of objects passed to `run.protect`, with methods to read and restore their state.

Names derive from the script's own (`model.layers.0.weight`, `optimizer/model.layers.0.weight/exp_avg`), so
they are the same in every process. Replica selection and state transfer are implemented elsewhere.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn import Parameter
from torch.optim import Optimizer

from keepstep.errors import UsageError
from keepstep.model_aware.state import stateful, unsupported
from keepstep.model_aware.state.buffers import Buffers
from keepstep.model_aware.state.containers import copy_state
from keepstep.model_aware.state.diverged import DIVERGED, Diverged
from keepstep.model_aware.state.modes import Modes, extra_states
from keepstep.model_aware.state.optimizers import (
    ParamGroups,
    Shape,
    check_shapes,
    fit_state,
    fits,
    group_values,
    load_group,
    optimizer_parts,
)
from keepstep.model_aware.state.parameter_names import ParameterNames
from keepstep.model_aware.state.variables import OTHER_VARIABLES, TRAINING_VARIABLES, LoopVariables
from keepstep.worker.session.inexact import InexactReasons
from keepstep.worker.tensors import zero
from keepstep.worker.tensors.shard import describe, shard_identity
from keepstep.worker.tensors.tensors import in_memory_order, local_part, storage_key, versions
from keepstep.worker.tensors.wrappers import find_wrappers, reshard, with_wrappers

_TENSORS = frozenset({Tensor})


class Protected:
    """All state that the script has registered, under stable names."""

    def __init__(self, inexact: InexactReasons | None = None) -> None:
        self.modules: dict[str, nn.Module] = {}
        self.optimizers: dict[str, Optimizer] = {}
        self.others: dict[str, Any] = {}  # replicated: the same on every rank
        self.per_rank: dict[str, Any] = {}  # saved in this rank's state record
        self.diverged = Diverged(self)
        self.variables = {
            TRAINING_VARIABLES: LoopVariables(takes_tensors=True),
            OTHER_VARIABLES: LoopVariables(takes_tensors=False),
        }
        # Those of them that follow a variable. They join the replicated objects when the loop starts.
        self.carried: dict[str, LoopVariables] = {}
        self.inexact = inexact or InexactReasons()
        self._names = ParameterNames()
        self._shards: dict[str, Tensor] = {}  # a module may expose gathered parameters instead of these
        self._buffers: Buffers | None = None
        self._modes: Modes | None = None
        self._watched: list[tuple[str, Tensor]] | None = None
        self._watched_count = -1
        self._watched_tensors: list[Tensor] = []
        self._plainly_watched = False
        # The optimizers' distinct parameters as of the last `watch_mutations`. The order is stable while
        # their number is unchanged.
        self.trained: list[Tensor] = []
        self._versions: list[int] = []

    # ---- registration ---------------------------------------------------------------------------

    def add(self, /, **objects: Any) -> None:
        """Register replicated objects. Raises UsageError for an unsupported one."""
        for name, value in objects.items():
            self._add(name, value)
        self._parameter_names()  # cache them now: forward may remove parameters from the module

    def _add(self, name: str, value: Any) -> None:
        self._check_name_unused(name)
        if isinstance(value, (list, tuple)) and not stateful.is_list_of_data(value):
            for index, item in enumerate(value):
                self._add(f"{name}[{index}]", item)
        elif isinstance(value, nn.Module):
            unsupported.check_module_has_state(name, value)
            self.modules[name] = value
            self.per_rank |= extra_states(name, value)  # forward may change it, like a buffer
            self._buffers = self._watched = self._modes = None
        elif isinstance(value, Optimizer):
            for part, optimizer in optimizer_parts(name, value).items():
                unsupported.check_optimizer(part, optimizer)
                self.optimizers[part] = optimizer
            self._watched = self._modes = None
        else:
            stateful.check_stateful(name, value)
            self.others[name] = value

    def add_per_rank(self, /, **objects: Any) -> None:
        """Register objects that differ between ranks. Raises UsageError for an unsupported one."""
        for given, whole in objects.items():
            for name, value in stateful.members(given, whole).items():
                self._check_name_unused(name)
                unsupported.check_per_rank_object(name, value)
                stateful.check_stateful(name, value)
                self.per_rank[name] = value

    def _check_name_unused(self, name: str) -> None:
        for known in (self.modules, self.optimizers, self.others, self.per_rank):
            if name in known:
                raise UsageError(
                    f"run.protect({name}=...): this name is already registered. Choose a different name."
                )

    def check(self, *, symmetric: bool = False) -> None:
        """Raise UsageError if the registered state cannot be recovered. Call once, when training starts.

        Args:
            symmetric: A spare may be built as one rank and promoted to another.
        """
        reshard()
        self._shards = {name: one for name, one in self._watched_parameters() if isinstance(one, DTensor)}
        unsupported.check_optimizers_registered(self.modules, self.optimizers)
        wrappers = find_wrappers(with_wrappers())
        registered = self.whole_tensors().values()
        unsupported.check_buffers_registered(wrappers, self.optimizers, registered)
        if symmetric:
            unsupported.check_shards_registered(wrappers, registered)
        unsupported.check_hook_states_registered(wrappers, [*self.others.values(), *self.per_rank.values()])
        unsupported.check_no_optimizer_in_backward(self.optimizers)
        for name, value in self.others.items():
            stateful.check_serializable(name, stateful.snapshot(value))
        for name, value in self.per_rank.items():
            stateful.check_serializable(name, stateful.snapshot(value), per_rank=True)
        for name, optimizer in self.optimizers.items():
            stateful.check_serializable(f"param_groups of {name}", group_values(optimizer))

    # ---- tensors --------------------------------------------------------------------------------

    def tensors(self) -> dict[str, Tensor]:
        """Return the local shards of all replicated tensors (parameters, optimizer state, buffers) as views.

        Dimensions are permuted into memory order, so a channels_last weight is contiguous.
        """
        return {name: in_memory_order(local_part(tensor)) for name, tensor in self.whole_tensors().items()}

    def whole_tensors(self) -> dict[str, Tensor]:
        """Like `tensors`, but return the original tensors and DTensors. Each storage is listed once.

        The optimizers' parameters take precedence, because with tensor parallelism forward replaces the
        module's.
        """
        found: dict[str, Tensor] = {}
        seen: set[tuple[Any, ...]] = set()

        def add(name: str, tensor: Tensor) -> None:
            key = storage_key(tensor)
            if key not in seen:
                seen.add(key)
                found[name] = tensor

        names = self._parameter_names()
        for _, parameter in self._parameters():
            add(names[id(parameter)], parameter)
        for prefix, module in self.modules.items():
            for name, parameter in module.named_parameters(prefix):
                add(name, self._shards.get(name, parameter))
        for owner, parameter, key, value in self._optimizer_state():
            if isinstance(value, Tensor):
                add(f"{owner}/{names[id(parameter)]}/{key}", value)
        for name, buffer in self.buffers().items():
            add(name, buffer)
        for name, value in self.others.items():
            if isinstance(value, Tensor) and not stateful.is_counter(value):
                add(name, value)
        return found

    def parameters(self) -> dict[str, Tensor]:
        """Return the optimizers' parameters by name, with DTensors intact as `shard_identity` requires."""
        names = self._parameter_names()
        return {names[id(parameter)]: parameter for _, parameter in self._parameters()}

    @property
    def partitioned(self) -> list[Any]:
        """The registered `ZeroRedundancyOptimizer` objects."""
        return list(filter(zero.is_zero, self.optimizers.values()))

    def copied_names(self) -> set[str]:
        """Return the names of the parameters that other ranks update and broadcast to this one."""
        names = self._parameter_names()
        return {names[id(one)] for one in zero.copied_parameters(self.partitioned)}

    def identity(self) -> str:
        """Return a hash that is equal on the ranks that hold the same shard and optimizer partition."""
        names = self._parameter_names()
        owned = [one for optimizer in self.partitioned for one in zero.owned_parameters(optimizer)]
        return shard_identity(self.parameters() | {f"{names[id(one)]}/owned": one for one in owned})

    def describe(self) -> str:
        """Describe this rank's shard for users."""
        partitions = {f"optimizer partition {one.rank} of {one.world_size}" for one in self.partitioned}
        return ", ".join([describe(self.parameters()), *sorted(partitions)])

    def spec(self) -> dict[str, Shape]:
        """Return the dtype and local shape of each of `tensors()`, for `ensure` on another worker."""
        return {name: (str(tensor.dtype), tuple(tensor.shape)) for name, tensor in self.tensors().items()}

    def ensure(self, spec: Mapping[str, Shape], own: dict[str, Tensor] | None = None) -> dict[str, Tensor]:
        """Make optimizer state and buffers match a replica's `spec`, and return the tensors to receive into.

        Args:
            own: A current result of `tensors()`, if the caller has one.

        Raises:
            UsageError: If a parameter's shape or dtype differs from the replica's.
        """
        own = self.tensors() if own is None else own
        if own.keys() == spec.keys() and all(fits(own[name], shape) for name, shape in spec.items()):
            return own  # the usual case after a warm-up
        fit_state(self.optimizers, self._parameter_names(), spec)
        renewed = self.module_buffers.fit(spec)
        own = self.tensors() | renewed
        check_shapes(own, spec)
        return own

    def buffers(self) -> dict[str, Tensor]:
        """Return all module buffers by name, including per-rank ones such as BatchNorm statistics."""
        return self.module_buffers.current()

    @property
    def module_buffers(self) -> Buffers:
        """The tracker of the registered modules' buffers."""
        self._buffers = self._buffers or Buffers(self.modules)
        return self._buffers

    @property
    def modes(self) -> Modes:
        """The `training` and `requires_grad` flags.

        They are not compared between replicas: a script may call `eval()` on an averaged model on rank 0
        only.
        """
        self._modes = self._modes or Modes(self.modules.values(), self.parameters().values())
        return self._modes

    def weights(self) -> list[list[tuple[str, Tensor]]]:
        """Return all named parameters, grouped by module and by whether an optimizer updates them."""
        grouped: dict[tuple[str, bool], list[tuple[str, Tensor]]] = {}
        for at, (name, parameter) in enumerate(self._watched_parameters()):
            grouped.setdefault((name.partition(".")[0], at < len(self.trained)), []).append((name, parameter))
        return list(grouped.values())

    def _parameters(self) -> Iterator[tuple[str, Tensor]]:
        """Yield each distinct optimizer parameter with a fallback name."""
        seen: set[int] = set()
        for owner, optimizer in self.optimizers.items():
            for group_index, group in enumerate(optimizer.param_groups):
                for index, parameter in enumerate(group["params"]):
                    if id(parameter) not in seen:
                        seen.add(id(parameter))
                        yield f"{owner}.group{group_index}.{index}", parameter

    def _parameter_names(self) -> dict[int, str]:
        """Map id(parameter) to its name."""
        return self._names.of(self._parameters(), self.modules)

    def _optimizer_state(self) -> Iterator[tuple[str, Tensor, str, Any]]:
        """Yield (optimizer, parameter, key, value) in the same order in every process, without adding
        entries.
        """
        for owner, optimizer in self.optimizers.items():
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    entries = optimizer.state.get(parameter)
                    if entries:
                        for key in sorted(entries):
                            yield owner, parameter, key, entries[key]

    # ---- values ---------------------------------------------------------------------------------

    def values(self, *, state: bool = True) -> dict[str, Any]:
        """Return a copy of the replicated state that `tensors()` omits: plain values and small tensors.

        Args:
            state: Include per-parameter optimizer state, which changes only in `optimizer.step()`.
        """
        groups, others = {}, {}
        for name, optimizer in self.optimizers.items():
            groups[name] = group_values(optimizer)
        for name, value in self.others.items():
            if not isinstance(value, Tensor) or stateful.is_counter(value):
                others[name] = stateful.snapshot(value)
        for name, value in self.carried.items():
            others[name] = stateful.snapshot(value)
        found = {"groups": groups, "others": others}
        return {**found, "state": self._plain_optimizer_state()} if state else found

    def objects(self) -> dict[str, Any]:
        """Return the objects that `values()` reads, by name, for `stateful.snapshot` and `stateful.restore`."""
        found: dict[str, Any] = {
            f"{name}.param_groups": ParamGroups(one) for name, one in self.optimizers.items()
        }
        for name, value in self.others.items():
            if not isinstance(value, Tensor) or stateful.is_counter(value):
                found[name] = value
        return found | self.carried

    def _plain_optimizer_state(self) -> dict[str, dict[str, Any]]:
        grouped: set[type] = set()
        for optimizer in self.optimizers.values():
            for entries in optimizer.state.values():
                if isinstance(entries, dict):
                    grouped.update(map(type, entries.values()))
        if _TENSORS.issuperset(grouped):  # fast path: taken at every step
            return {}
        names = self._parameter_names()
        found: dict[str, dict[str, Any]] = {}
        for owner, parameter, key, value in self._optimizer_state():
            if not isinstance(value, Tensor):
                found.setdefault(f"{owner}/{names[id(parameter)]}", {})[key] = copy_state(value)
        return found

    def load_values(self, values: Mapping[str, Any]) -> None:
        """Restore a result of `values()` in place. Raises UsageError if the structure differs."""
        for name, groups in values["groups"].items():
            optimizer = self._named(self.optimizers, name, "optimizer")
            if len(groups) != len(optimizer.param_groups):
                raise UsageError(
                    f"{name} has {len(optimizer.param_groups)} parameter groups on this worker but "
                    f"{len(groups)} on its replica. Add all groups before run.steps() in every process "
                    "(a group may contain frozen parameters)."
                )
            for group, saved in zip(optimizer.param_groups, groups, strict=True):
                load_group(group, saved)
        if "state" in values:
            self._load_plain_state(values["state"])
        for name, state in values["others"].items():
            stateful.restore(self.variables.get(name) or self._named(self.others, name, "object"), state)

    def _load_plain_state(self, saved: Mapping[str, Mapping[str, Any]]) -> None:
        names = self._parameter_names() if saved or self._plain_optimizer_state() else {}
        if not names:
            return
        for owner, parameter, key, value in list(self._optimizer_state()):
            if not isinstance(value, Tensor) and key not in saved.get(f"{owner}/{names[id(parameter)]}", {}):
                del self.optimizers[owner].state[parameter][key]
        for owner, optimizer in self.optimizers.items():
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    for key, value in saved.get(f"{owner}/{names[id(parameter)]}", {}).items():
                        optimizer.state.setdefault(parameter, {})[key] = copy_state(value)

    def _named(self, known: Mapping[str, Any], name: str, kind: str) -> Any:
        if name not in known:
            raise UsageError(
                f"The {kind} {name} is registered on a replica but not on this worker. Pass the same "
                "names to run.protect() in every process."
            )
        return known[name]

    def per_rank_values(self) -> dict[str, Any]:
        """Return a copy of the state of the per-rank objects."""
        return {name: stateful.snapshot(value) for name, value in self.per_rank.items()}

    def load_per_rank_values(self, values: Mapping[str, Any]) -> None:
        """Restore a result of `per_rank_values()`."""
        if DIVERGED in values:
            self.per_rank[DIVERGED] = self.diverged
        for name, state in values.items():
            if name not in self.per_rank:
                raise UsageError(
                    f"The lost rank registered per_rank={name!r}, but its replacement did not. With "
                    "init(symmetric=True), register the same names on every rank."
                )
            stateful.restore(self.per_rank[name], state)

    # ---- changes before the commit barrier ------------------------------------------------------

    def watch_mutations(self) -> None:
        """Record the versions of parameters and buffers. Call at the start of a `with step` block."""
        self._watched_parameters()
        self._versions = versions(self._watched_tensors, plain=self._plainly_watched)
        self.module_buffers.watch()

    def mutated_before_barrier(self) -> list[str]:
        """Return the names of parameters and buffers modified or replaced since `watch_mutations()`."""
        changed = []
        watched = self._watched_parameters()
        if (now := versions(self._watched_tensors, plain=self._plainly_watched)) != self._versions:
            pairs = zip(watched, self._versions, now, strict=False)
            changed = [name for (name, _), then, seen in pairs if then != seen]
        return changed + self.module_buffers.changed()

    def _watched_parameters(self) -> list[tuple[str, Tensor]]:
        count = 0
        for one in self.optimizers.values():
            for group in one.param_groups:
                count += len(group["params"])
        if self._watched is None or count != self._watched_count:
            names = self._parameter_names()
            self.trained = [parameter for _, parameter in self._parameters()]
            self._watched = [(names[id(parameter)], parameter) for parameter in self.trained]
            trained = {storage_key(parameter) for _, parameter in self._watched}
            for prefix, module in self.modules.items():  # untrained: frozen, teacher or averaged models
                for name, parameter in module.named_parameters(prefix):
                    if storage_key(parameter) not in trained:
                        self._watched.append((name, parameter))
            self._watched_count = count
            self._watched_tensors = [tensor for _, tensor in self._watched]
            self._plainly_watched = all(type(tensor) is Parameter for tensor in self._watched_tensors)
        return self._watched
