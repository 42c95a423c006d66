"""The state that a mirror holds for one rank, as plain local tensors and values under stable names."""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, compress, repeat
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from keepstep.worker.mirror.shard.subclasses import flattened
from keepstep.worker.process.columns import are_present
from keepstep.worker.tensors.device_budget import budgeted_contiguous

# Attributes that PyTorch, its schedulers and its GradScaler set on any optimizer.
_STANDARD_ATTRIBUTES = frozenset(
    {"defaults", "state", "param_groups", "step", "grad_scale", "found_inf", "_opt_called", "_step_count"}
    | {"_zero_grad_profile_name", "_warned_capturable_if_run_uncaptured", "_step_supports_amp_scaling"}
)
_SIMPLE = (type(None), bool, int, float, str)
_GRADIENT = operator.attrgetter("grad")
_KIND = operator.attrgetter("layout", "requires_grad", "is_quantized", "is_cpu", "is_cuda")
_PLAIN_KINDS = {(torch.strided, False, False, True, False), (torch.strided, False, False, False, True)}

Address = tuple[str, str, str]  # tensor name, then the optimizer and key of its state, or two empty strings


class UnsupportedStateError(Exception):
    """The state cannot be mirrored."""


@dataclass(frozen=True, slots=True)
class Codec:
    """Lossless serialization of plain values and small tensors."""

    encode: Callable[[Any], bytes]
    decode: Callable[[Any], Any]


@dataclass(slots=True)
class ShardContents:
    """A shard's local tensors and values. The dicts are copies, and the tensors share memory with the shard."""

    tensors: dict[str, Tensor]
    states: dict[str, dict[str, dict[str, Any]]]  # by tensor name, optimizer and key
    attributes: dict[str, dict[str, Any]]  # an optimizer's simple attributes
    shared: dict[str, dict[Any, Any]]  # an optimizer's state that belongs to no parameter

    def bulk(self, name: str) -> Iterator[tuple[Address, Tensor]]:
        """Yield a tensor and its optimizer state, without scalars and other values."""
        yield (name, "", ""), self.tensors[name]
        for owner, state in self.states[name].items():
            for key, value in state.items():
                if is_bulk(value):
                    yield (name, owner, key), value

    def at(self, address: Address) -> Tensor:
        name, owner, key = address
        return self.states[name][owner][key] if owner else self.tensors[name]

    def nbytes(self, name: str) -> int:
        return sum(tensor.nbytes for _, tensor in self.bulk(name))


class Shard:
    """The parameters and state of `optimizers`, and other `tensors`.

    Names must be equal in a rank and its replacement. Tensors that are also parameters of an optimizer, or
    that were listed before, are ignored.

    Attributes:
        owned: All parameters of those optimizers whose groups change from step to step, in a stable order.
        wrappers: For each optimizer that wraps others, their names. It is replayed through them.
        flattened: The optimizers in whose state `contents` has found a tensor subclass.
    """

    def __init__(
        self,
        optimizers: Mapping[str, Optimizer],
        tensors: Mapping[str, Tensor] | None = None,
        *,
        owned: Mapping[str, Sequence[Tensor]] | None = None,
        wrappers: Mapping[str, Sequence[str]] | None = None,
    ) -> None:
        self.wrappers = dict(wrappers or {})
        self.flattened: set[str] = set()
        self.owned = dict(owned or {})
        self.optimizers = dict(optimizers)
        self.tensors: dict[str, Tensor] = {}
        self.parameters: dict[str, list[str]] = {}  # the names of each optimizer's parameters
        self.names: dict[int, str] = {}  # by id
        for owner, optimizer in self.optimizers.items():
            own = self.parameters[owner] = []
            groups = [group["params"] for group in optimizer.param_groups]
            for number, parameters in enumerate([self.owned[owner]] if owner in self.owned else groups):
                # A parameter that was listed before keeps its name.
                offered = _parameter_names(owner, number, len(parameters))
                names = list(map(self.names.setdefault, map(id, parameters), offered))
                own += names
                self.tensors.update(zip(names, parameters, strict=True))
        if tensors:
            seen = set(map(_memory, self.tensors.values()))
            for name, tensor in tensors.items():
                if id(tensor) not in self.names and (memory := _memory(tensor)) not in seen:
                    seen.add(memory)
                    self.tensors[name] = tensor

    def owner_of(self, optimizer: Optimizer) -> str | None:
        return next((owner for owner, one in self.optimizers.items() if one is optimizer), None)

    def groups(self, owner: str) -> list[list[str]]:
        """Return the names in each of an optimizer's present groups."""
        groups = self.optimizers[owner].param_groups
        return [list(map(self.names.__getitem__, map(id, group["params"]))) for group in groups]

    def stepping(self, owner: str) -> list[str]:
        """Return the names of the parameters that an optimizer would update now."""
        if owner not in self.owned:
            return self.parameters[owner]
        return list(chain.from_iterable(self.groups(owner)))

    def trained(self) -> list[str]:
        """Return the names of the optimizers' parameters that are not frozen.

        Master weights, such as Megatron's, are assigned a gradient although they do not require one.
        """
        parameters = ((name, self.tensors[name]) for name in self.names.values())
        return [name for name, tensor in parameters if tensor.requires_grad or tensor.grad is not None]

    def contents(self) -> ShardContents:
        """Return the current tensors and values. Raises UnsupportedStateError."""
        tensors = {name: plain(tensor, name) for name, tensor in self.tensors.items()}
        found = ShardContents(tensors, {name: {} for name in tensors}, {}, {})
        for owner, optimizer in self.optimizers.items():
            found.attributes[owner] = simple_attributes(optimizer)
            found.shared[owner] = {}
            for parameter, state in optimizer.state.items():
                if not isinstance(parameter, Tensor):
                    found.shared[owner][parameter] = state
                elif state and (name := self.names.get(id(parameter))) is not None:
                    try:
                        found.states[name][owner] = _plain_state(state, name)
                    except UnsupportedStateError:
                        found.states[name][owner] = _plain_state(flattened(state), name)
                        self.flattened.add(owner)
        return found

    def gradient(self, name: str) -> Tensor | None:
        """Return the local part of a parameter's gradient. Raises UnsupportedStateError.

        A sparse gradient counts as none: its update is never replayed, and a transparent snapshot holds it.
        """
        return self.gradients([name]).get(name)

    def gradients(self, names: Sequence[str]) -> dict[str, Tensor]:
        """Return the result of `gradient` for those of `names` that have one."""
        return dense_gradients(self.tensors, names)

    def state_bytes(self) -> int:
        contents = self.contents()
        return sum(map(contents.nbytes, contents.tensors))

    def gradient_bytes(self) -> int:
        return sum(local(self.tensors[name]).nbytes for name in self.trained())


@functools.lru_cache(maxsize=4096)
def _parameter_names(owner: str, group: int, count: int) -> tuple[str, ...]:
    return tuple(f"{owner}[{group}][{index}]" for index in range(count))


def local(tensor: Tensor) -> Tensor:
    """Return this rank's part of a tensor, detached."""
    if type(tensor) is not Tensor and isinstance(tensor, DTensor):
        tensor = tensor._local_tensor
        if hasattr(tensor, "elem"):  # the result of an asynchronous collective
            tensor = tensor.wait()  # type: ignore[attr-defined]
    return tensor if type(tensor) is Tensor and not tensor.requires_grad else tensor.detach()


def plain(tensor: Tensor, name: str) -> Tensor:
    """Like `local`, but raise UnsupportedStateError unless the bytes can be read and written directly."""
    part = tensor._local_tensor if type(tensor) is DTensor else tensor
    if type(part) is not Tensor or part.requires_grad:
        part = local(tensor)
    if type(part) is not Tensor:
        raise UnsupportedStateError(f"{name} or its optimizer state is a {type(part).__name__}")
    if part.layout is not torch.strided or part.is_quantized or not (part.is_cpu or part.is_cuda):
        raise UnsupportedStateError(f"{name} or its optimizer state is not a dense CPU or CUDA tensor")
    return part


def present_gradients(parameters: Mapping[str, Tensor], names: Sequence[str]) -> dict[str, Tensor]:
    """Return `.grad` of those of `names` that have one."""
    found = list(map(_GRADIENT, map(parameters.__getitem__, names)))
    return dict(compress(zip(names, found, strict=True), are_present(found)))


def dense_gradients(parameters: Mapping[str, Tensor], names: Sequence[str]) -> dict[str, Tensor]:
    """Return `plain` of the gradients of `names` that are present and not sparse. Raises UnsupportedStateError."""
    found = present_gradients(parameters, names)
    parts = list(found.values())
    if DTensor in (classes := set(map(type, parts))) and classes <= {Tensor, DTensor}:
        parts = list(map(getattr, parts, repeat("_local_tensor"), parts))
        classes = set(map(type, parts))
    if classes <= {Tensor} and set(map(_KIND, parts)) <= _PLAIN_KINDS:
        return dict(zip(found, parts, strict=True))
    return {
        name: plain(gradient, f"the gradient of {name}")
        for name, gradient in found.items()
        if not gradient.is_sparse
    }


def _plain_state(state: Mapping[str, Any], name: str) -> dict[str, Any]:
    return {key: plain(value, name) if isinstance(value, Tensor) else value for key, value in state.items()}


def flat(tensor: Tensor) -> Tensor:
    """Return the elements in row-major order: a view of a contiguous tensor, or else a copy, perhaps on the host."""
    return budgeted_contiguous(tensor).view(-1)


def is_bulk(value: Any) -> bool:
    """Return whether a value of optimizer state is sent in bases. Scalars are sent at every step instead."""
    return isinstance(value, Tensor) and value.ndim > 0


def is_simple(value: Any) -> bool:
    return type(value) in _SIMPLE or (type(value) is tuple and all(map(is_simple, value)))


def are_simple(values: Sequence[Any]) -> bool:
    return set(map(type, values)).issubset(_SIMPLE) or all(map(is_simple, values))


def custom_attributes(optimizer: Optimizer) -> dict[str, Any]:
    """Return the attributes that the optimizer's class or the script has added."""
    return {
        key: value
        for key, value in vars(optimizer).items()
        if key not in _STANDARD_ATTRIBUTES and not (key.startswith("_optimizer_") and key.endswith("_hooks"))
    }


def simple_attributes(optimizer: Optimizer) -> dict[str, Any]:
    """Return those of the custom attributes that a mirror holds."""
    return {key: value for key, value in custom_attributes(optimizer).items() if is_simple(value)}


def _memory(tensor: Tensor) -> tuple[Any, ...]:
    part = tensor._local_tensor if isinstance(tensor, DTensor) else tensor
    if part.layout is not torch.strided or not part.data_ptr():
        return (id(tensor),)
    return (part.data_ptr(), part.nbytes, part.device)
