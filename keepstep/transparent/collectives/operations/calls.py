"""One call of a collective: which of its arguments are inputs and outputs, and how it can be replayed."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from keepstep.transparent.collectives.operations.scratch import Shape, shape_of, total_bytes
from keepstep.wire.flight_recorder import CODES, GroupRecorder

# Larger all-gathers are repeated instead: their inputs are smaller than their results.
MAX_SHARED_GATHER_BYTES = 1 << 20

MESSAGES = frozenset({"send", "recv"})
_IN_PLACE = frozenset({"allreduce", "allreduce_coalesced", "broadcast", "reduce"})
_ALL_GATHERS = frozenset(
    {
        "allgather",
        "allgather_coalesced",
        "all_gather_single",
        "_allgather_base",
        "all_gather_single_coalesced",
        "allgather_into_tensor_coalesced",
    }
)
_POSITIONAL_ARGUMENTS = {"barrier": 0, "send": 3, "recv": 3, **dict.fromkeys(_IN_PLACE, 1)}
_TENSOR = object()  # stands for a tensor in `CollectiveCall.template`
_CPU = torch.device("cpu")


def is_replayable(name: str, arguments: Sequence[Any]) -> bool:
    """Return whether a call has a fixed peer, and passes its tensors by position as torch.distributed does."""
    return name != "recv_anysource" and len(arguments) >= _POSITIONAL_ARGUMENTS.get(name, 2)


def _is_all_to_all(name: str) -> bool:
    return "alltoall" in name or "all_to_all" in name


def tensors_in(value: Any) -> list[Tensor]:
    """Return the tensors in nested lists, in order."""
    found: list[Tensor] = []
    _without_tensors(value, found)
    return found


def _without_tensors(value: Any, found: list[Tensor]) -> Any:
    if isinstance(value, Tensor):
        found.append(value)
        return _TENSOR
    if isinstance(value, list | tuple):
        return [_without_tensors(item, found) for item in value]
    return value


def _with_tensors(value: Any, tensors: Iterator[Tensor]) -> Any:
    if value is _TENSOR:
        return next(tensors)
    return [_with_tensors(item, tensors) for item in value] if type(value) is list else value


class CollectiveCall:
    """A collective's arguments, with the tensors separated so that others can take their place.

    Attributes:
        outputs: The script's tensors that receive the result, until `release`.
        inputs: The script's tensors that it reads, until `release`. In place, these are the outputs.
        device: Where the operation runs. gloo's operations on CUDA tensors run in host memory.
        is_shared: All members get the same result, so any member that has it can provide it.
        is_source: This rank is the source of a broadcast.
    """

    __slots__ = (
        "_setting",
        "device",
        "in_place",
        "input_shapes",
        "inputs",
        "is_shared",
        "is_source",
        "is_sparse",
        "name",
        "options",
        "output_shapes",
        "outputs",
        "template",
    )

    def __init__(
        self, name: str, arguments: Sequence[Any], options: dict[str, Any], group_rank: int, *, nccl: bool
    ) -> None:
        self.name, self.options = name, options
        first: list[Tensor] = []
        others: list[Tensor] = []
        self.template = [_without_tensors(one, others if at else first) for at, one in enumerate(arguments)]
        self.in_place = name in _IN_PLACE
        self.outputs = [] if name == "send" else first
        self.inputs = first if self.in_place or name == "send" else others
        sample = next(iter(first or others), None)
        self.device = sample.device if nccl and sample is not None else _CPU
        self.is_sparse = self.in_place and sample is not None and sample.is_sparse
        self.output_shapes: list[Shape] = []
        if not self.is_sparse:
            self.output_shapes = [shape_of(one, keep_strides=self.in_place) for one in self.outputs]
        self.input_shapes = self.output_shapes if self.in_place else [shape_of(one) for one in self.inputs]
        if name in _ALL_GATHERS:
            self.is_shared = self.output_bytes <= MAX_SHARED_GATHER_BYTES
        else:
            self.is_shared = self.in_place and name != "reduce" and not self.is_sparse
        self._setting = arguments[-1] if arguments else None
        self.is_source = name == "broadcast" and self._root(options) == group_rank

    def _root(self, options: dict[str, Any]) -> object:
        setting = options.get("opts", options.get("root", self._setting))
        return setting if isinstance(setting, int) else getattr(setting, "rootRank", 0)

    @property
    def output_bytes(self) -> int:
        return total_bytes(self.output_shapes)

    @property
    def input_bytes(self) -> int:
        return total_bytes(self.input_shapes)

    def arguments(self, outputs: Sequence[Tensor], inputs: Sequence[Tensor]) -> list[Any]:
        """Return the arguments with other tensors. In place, `inputs` is ignored."""
        arguments: list[Any] = _with_tensors(self.template, iter([*outputs, *inputs]))
        return arguments

    def enter(self, recorder: GroupRecorder) -> int:
        """Record the call's start in a flight recorder, and return its position."""
        peer = self.template[1] if self.name in MESSAGES else 0
        return recorder.enter(CODES[self.name], self.output_bytes, peer)

    @property
    def has_computed_sizes(self) -> bool:
        """Whether the script chooses how much each member gets, which a replacement may compute differently."""
        return _is_all_to_all(self.name) and (self.name == "alltoall" or any(self.template[2:4]))

    def release(self) -> None:
        """Drop the script's tensors: FSDP relies on their memory being freed."""
        self.outputs = self.inputs = []

    def signature(self) -> tuple[str, int]:
        """Return a description, and a checksum of what must be equal on all members or a message's size."""
        name = self.name
        if name in MESSAGES:
            size = sum(one.nbytes for one in (*self.input_shapes, *self.output_shapes))
            return f"{name} of {size} bytes", size
        if _is_all_to_all(name):  # sizes differ between members
            return name, 0
        shapes = self.input_shapes if name == "gather" else self.output_shapes
        if name == "reduce_scatter":
            shapes = self.input_shapes
        reduction = getattr(getattr(self._setting, "reduceOp", None), "op", None)
        dtypes = [one.dtype for one in shapes] if reduction is not None else None
        detail = ([one.nbytes for one in shapes], dtypes, str(reduction), self._root(self.options))
        return f"{name} of {sum(one.nbytes for one in shapes)} bytes", zlib.crc32(repr(detail).encode())
