"""The state that `run.protect` keeps alive: what it is called, and how it is read and put back.

Names come from the script's own (`model.layers.0.weight`, `optimizer/model.layers.0.weight/exp_avg`) and
are thus the same in every process. It does not know which ranks are twins, nor how bytes travel.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn import Parameter
from torch.optim import Optimizer

from keepstep.errors import UsageError
from keepstep.trainer.parallel.wrappers import find_wrappers, reshard, with_built
from keepstep.trainer.rank_state.buffers import Buffers
from keepstep.trainer.rank_state.diverged import DIVERGED, Diverged
from keepstep.trainer.rank_state.modes import Modes, extra_states
from keepstep.trainer.state import stateful
from keepstep.trainer.state.containers import copied
from keepstep.trainer.state.optimizers import (
    ParamGroups,
    Shape,
    fit_state,
    fits,
    group_values,
    load_group,
    parts,
    refuse_other_shapes,
)
from keepstep.trainer.state.parameter_names import ParameterNames
from keepstep.trainer.state.tensors import in_memory_order, local_part, storage_key, versions
from keepstep.trainer.validation import unsupported

_TENSORS = frozenset({Tensor})


class Protected:
    """Everything that the script protects, under stable names."""

    def __init__(self) -> None:
        self.modules: dict[str, nn.Module] = {}
        self.optimizers: dict[str, Optimizer] = {}
        self.others: dict[str, Any] = {}  # replicated: the same on every rank
        self.per_rank: dict[str, Any] = {}  # one copy: belongs into this rank's record
        self.diverged = Diverged(self)
        self._inexact: dict[str, bool] = {}  # reason -> whether it applies to one recovery only
        self._names = ParameterNames()
        self._shards: dict[str, Tensor] = {}  # in their place a module may show what it has gathered
        self._buffers: Buffers | None = None
        self._modes: Modes | None = None
        self._watched: list[tuple[str, Tensor]] | None = None
        self._watched_count = -1
        self._watched_tensors: list[Tensor] = []
        self._plainly_watched = False
        # The optimizers' parameters, each once, in an order that lasts as long as their number: since the last watch.
        self.trained: list[Tensor] = []
        self._versions: list[int] = []

    # ---- what is protected ----------------------------------------------------------------------

    def add(self, /, **objects: Any) -> None:
        """Protect objects that every replica holds alike. Raises UsageError, by name."""
        for name, value in objects.items():
            self._add(name, value)
        self._parameter_names()  # a forward may take parameters out of the module

    def _add(self, name: str, value: Any) -> None:
        self._refuse_taken(name)
        if isinstance(value, (list, tuple)) and not stateful.is_list_of_data(value):
            for index, item in enumerate(value):
                self._add(f"{name}[{index}]", item)
        elif isinstance(value, nn.Module):
            unsupported.refuse_empty_module(name, value)
            self.modules[name] = value
            self.per_rank |= extra_states(name, value)  # forward changes it, as it does a buffer
            self._buffers = self._watched = self._modes = None
        elif isinstance(value, Optimizer):
            for part, optimizer in parts(name, value).items():
                unsupported.refuse_optimizer(part, optimizer)
                self.optimizers[part] = optimizer
            self._watched = self._modes = None
        else:
            stateful.refuse_stateless(name, value)
            self.others[name] = value

    def add_per_rank(self, /, **objects: Any) -> None:
        """Protect objects that only this rank holds. Raises UsageError, by name."""
        for given, whole in objects.items():
            for name, value in stateful.members(given, whole).items():
                self._refuse_taken(name)
                unsupported.refuse_without_twin(name, value)
                stateful.refuse_stateless(name, value)
                self.per_rank[name] = value

    def _refuse_taken(self, name: str) -> None:
        for known in (self.modules, self.optimizers, self.others, self.per_rank):
            if name in known:
                raise UsageError(
                    f"run.protect({name}=...): something is already protected under this name: choose another one"
                )

    def check(self, *, symmetric: bool = False) -> None:
        """Refuse what cannot be kept (call once, when training begins). Raises UsageError, by name.

        `symmetric`: a spare may be built as one rank and become another.
        """
        reshard()
        self._shards = {name: one for name, one in self._watched_parameters() if isinstance(one, DTensor)}
        unsupported.refuse_untrained(self.modules, self.optimizers)
        wrappers = find_wrappers(with_built())
        kept = self.whole_tensors().values()
        unsupported.refuse_lost_buffers(wrappers, self.optimizers, kept)
        if symmetric:
            unsupported.refuse_foreign_shards(wrappers, kept)
        unsupported.refuse_hook_states(wrappers, [*self.others.values(), *self.per_rank.values()])
        unsupported.refuse_optimizer_in_backward(self.optimizers)
        for name, value in self.others.items():
            stateful.refuse_unpackable(name, stateful.take(value))
        for name, value in self.per_rank.items():
            stateful.refuse_unpackable(name, stateful.take(value), per_rank=True)
        for name, optimizer in self.optimizers.items():
            stateful.refuse_unpackable(f"param_groups of {name}", group_values(optimizer))

    # ---- exactness ------------------------------------------------------------------------------

    def mark_inexact(self, reason: str, *, once: bool = False) -> None:
        """Keep the recoveries that this worker takes part in from being reported as bit-exact.

        Args:
            reason: What could not be restored or verified.
            once: The reason applies only to the recovery in progress.
        """
        self._inexact[reason] = once

    def inexact_reasons(self, *, lasting: bool = False) -> list[str]:
        """Why the recovery in progress may be inexact; with `lasting`, only what applies to later ones too."""
        return [reason for reason, once in self._inexact.items() if not (once and lasting)]

    def take_inexact(self) -> str:
        """End the recovery in progress. Returns why it may be inexact, or an empty string."""
        reasons = "; ".join(self._inexact)
        self._inexact = dict.fromkeys(self.inexact_reasons(lasting=True), False)
        return reasons

    # ---- tensors --------------------------------------------------------------------------------

    def tensors(self) -> dict[str, Tensor]:
        """Every replicated tensor by name: parameters, optimizer state, buffers; local parts, no copies.

        Dimensions stand in memory order (a channels_last weight is permuted, and so contiguous).
        """
        return {name: in_memory_order(local_part(tensor)) for name, tensor in self.whole_tensors().items()}

    def whole_tensors(self) -> dict[str, Tensor]:
        """The same tensors as they are, DTensors too; each storage once.

        Parameters come from the optimizers first: under tensor parallelism those of the module are
        replaced by its forward.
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
        """The optimizers' parameters under their names, as they are (DTensors too): for `shard_identity`."""
        names = self._parameter_names()
        return {names[id(parameter)]: parameter for _, parameter in self._parameters()}

    def spec(self) -> dict[str, Shape]:
        """Name -> (dtype, local shape) of `tensors()`, for `ensure` on another worker."""
        return {name: (str(tensor.dtype), tuple(tensor.shape)) for name, tensor in self.tensors().items()}

    def ensure(self, spec: Mapping[str, Shape], own: dict[str, Tensor] | None = None) -> dict[str, Tensor]:
        """Create missing and drop superfluous optimizer state, so that a copy can be received in place: into `tensors()`,
        which is returned. `own`: what that was just now.

        Buffers take their twins' shapes. Raises UsageError when a parameter has another shape or dtype than its twin's.
        """
        own = self.tensors() if own is None else own
        if own.keys() == spec.keys() and all(fits(own[name], shape) for name, shape in spec.items()):
            return own  # whoever has rehearsed
        fit_state(self.optimizers, self._parameter_names(), spec)
        renewed = self.module_buffers.fit(spec)
        own = self.tensors() | renewed
        refuse_other_shapes(own, spec)
        return own

    def buffers(self) -> dict[str, Tensor]:
        """All module buffers by name (BatchNorm's running statistics differ per rank: record them)."""
        return self.module_buffers.now()

    @property
    def module_buffers(self) -> Buffers:
        """The buffers' places, and what becomes of them in a step."""
        self._buffers = self._buffers or Buffers(self.modules)
        return self._buffers

    @property
    def modes(self) -> Modes:
        """What trains. Twins are not compared by it: only rank 0 may ever have called `eval()` on an averaged model."""
        self._modes = self._modes or Modes(self.modules.values(), self.parameters().values())
        return self._modes

    def weights(self) -> list[list[tuple[str, Tensor]]]:
        """All parameters with their names, in kinds that change alike: each module's trained ones, and its others."""
        kinds: dict[tuple[str, bool], list[tuple[str, Tensor]]] = {}
        for at, (name, parameter) in enumerate(self._watched_parameters()):
            kinds.setdefault((name.partition(".")[0], at < len(self.trained)), []).append((name, parameter))
        return list(kinds.values())

    def _parameters(self) -> Iterator[tuple[str, Tensor]]:
        """Every parameter of every optimizer, each once, with a name to fall back on."""
        seen: set[int] = set()
        for owner, optimizer in self.optimizers.items():
            for group_index, group in enumerate(optimizer.param_groups):
                for index, parameter in enumerate(group["params"]):
                    if id(parameter) not in seen:
                        seen.add(id(parameter))
                        yield f"{owner}.group{group_index}.{index}", parameter

    def _parameter_names(self) -> dict[int, str]:
        """id(parameter) -> name."""
        return self._names.of(self._parameters(), self.modules)

    def _optimizer_state(self) -> Iterator[tuple[str, Tensor, str, Any]]:
        """(optimizer, parameter, key, value), in an order that all processes share; creates no entries."""
        for owner, optimizer in self.optimizers.items():
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    entries = optimizer.state.get(parameter)
                    if entries:
                        for key in sorted(entries):
                            yield owner, parameter, key, entries[key]

    # ---- values ---------------------------------------------------------------------------------

    def values(self, *, state: bool = True) -> dict[str, Any]:
        """Replicated state that is no tensor of `tensors()`, as copies: plain values and small tensors.

        `state`: also what optimizers hold of single parameters. Only an update changes that.
        """
        groups, others = {}, {}
        for name, optimizer in self.optimizers.items():
            groups[name] = group_values(optimizer)
        for name, value in self.others.items():
            if not isinstance(value, Tensor) or stateful.is_counter(value):
                others[name] = stateful.take(value)
        found = {"groups": groups, "others": others}
        return {**found, "state": self._plain_optimizer_state()} if state else found

    def objects(self) -> dict[str, Any]:
        """The live objects behind `values()`, by name, for `stateful.take` and `stateful.give`."""
        found: dict[str, Any] = {
            f"{name}.param_groups": ParamGroups(one) for name, one in self.optimizers.items()
        }
        for name, value in self.others.items():
            if not isinstance(value, Tensor) or stateful.is_counter(value):
                found[name] = value
        return found

    def _plain_optimizer_state(self) -> dict[str, dict[str, Any]]:
        kinds: set[type] = set()
        for optimizer in self.optimizers.values():
            for entries in optimizer.state.values():
                if isinstance(entries, dict):
                    kinds.update(map(type, entries.values()))
        if _TENSORS.issuperset(kinds):  # the usual case, at every step
            return {}
        names = self._parameter_names()
        found: dict[str, dict[str, Any]] = {}
        for owner, parameter, key, value in self._optimizer_state():
            if not isinstance(value, Tensor):
                found.setdefault(f"{owner}/{names[id(parameter)]}", {})[key] = copied(value)
        return found

    def load_values(self, values: Mapping[str, Any]) -> None:
        """Put back what `values()` returned, into the live objects. Raises UsageError for another shape."""
        for name, groups in values["groups"].items():
            optimizer = self._named(self.optimizers, name, "optimizer")
            if len(groups) != len(optimizer.param_groups):
                raise UsageError(
                    f"{name} has {len(optimizer.param_groups)} parameter groups here and {len(groups)} at its twin: add "
                    "every group before run.steps(), in every process (a frozen parameter may be in one)"
                )
            for group, saved in zip(optimizer.param_groups, groups, strict=True):
                load_group(group, saved)
        if "state" in values:
            self._load_plain_state(values["state"])
        for name, state in values["others"].items():
            stateful.give(self._named(self.others, name, "object"), state)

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
                        optimizer.state.setdefault(parameter, {})[key] = copied(value)

    def _named(self, known: Mapping[str, Any], name: str, kind: str) -> Any:
        if name not in known:
            raise UsageError(
                f"the {kind} protected as {name} at a twin is not protected here: run.protect() must name the same "
                "things in every process"
            )
        return known[name]

    def per_rank_values(self) -> dict[str, Any]:
        """State of the objects that only this rank holds: copies, plain values and small tensors."""
        return {name: stateful.take(value) for name, value in self.per_rank.items()}

    def load_per_rank_values(self, values: Mapping[str, Any]) -> None:
        """Put back what `per_rank_values()` returned."""
        if DIVERGED in values:
            self.per_rank[DIVERGED] = self.diverged
        for name, state in values.items():
            if name not in self.per_rank:
                raise UsageError(
                    f"The lost rank registered per_rank={name!r}, but its replacement did not. With "
                    "init(symmetric=True), register the same names on every rank."
                )
            stateful.give(self.per_rank[name], state)

    # ---- changes before the gate ----------------------------------------------------------------

    def watch_mutations(self) -> None:
        """Remember the versions of parameters and buffers: call at the start of a step's block."""
        self._watched_parameters()
        self._versions = versions(self._watched_tensors, plain=self._plainly_watched)
        self.module_buffers.watch()

    def mutated_before_gate(self) -> list[str]:
        """Names of parameters and buffers that changed, or were replaced, since `watch_mutations()`."""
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
            for prefix, module in self.modules.items():  # frozen ones, a teacher's, an averaged model's
                for name, parameter in module.named_parameters(prefix):
                    if storage_key(parameter) not in trained:
                        self._watched.append((name, parameter))
            self._watched_count = count
            self._watched_tensors = [tensor for _, tensor in self._watched]
            self._plainly_watched = all(type(tensor) is Parameter for tensor in self._watched_tensors)
        return self._watched
