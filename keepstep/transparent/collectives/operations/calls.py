"""One call of a collective: which of its arguments are inputs and outputs, and how it can be replayed."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from keepstep.transparent.collectives.operations.scratch import Shape, buffer_bytes, is_dense, shape_of
from keepstep.wire.memory.flight_recorder import CODES, GroupRecorder
from keepstep.worker.groups.call_forms import copy_of_options
from keepstep.worker.groups.work import flattened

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
# gloo copies the tensors of these by their indices, so their strides do not matter.
_COPIED_BY_GLOO = _ALL_GATHERS | {"allreduce_coalesced"}
_TENSOR = object()  # stands for a tensor in `CollectiveCall.template`
_CPU = torch.device("cpu")


def is_replayable(name: str) -> bool:
    """Return whether a call has a fixed peer."""
    return name != "recv_anysource"


def _is_all_to_all(name: str) -> bool:
    return "alltoall" in name or "all_to_all" in name


def _without_tensors(value: Any) -> Any:
    if isinstance(value, Tensor):
        return _TENSOR
    return [_without_tensors(item) for item in value] if isinstance(value, list | tuple) else value


def _with_tensors(value: Any, tensors: Iterator[Tensor]) -> Any:
    if value is _TENSOR:
        return next(tensors)
    return [_with_tensors(item, tensors) for item in value] if type(value) is list else value


class CallSummary:
    """The tensors and sizes of a replayable call. Every collective gets one, so it must be cheap to create.

    Attributes:
        outputs: The script's tensors that receive the result.
        inputs: The script's tensors that it reads. In place, these are the outputs.
        device: Where the operation runs. gloo's operations on CUDA tensors run in host memory.
        peer, tag: Those of a send or a receive, and otherwise 0.
    """

    __slots__ = (
        "device",
        "in_place",
        "input_bytes",
        "inputs",
        "is_sparse",
        "name",
        "output_bytes",
        "outputs",
        "peer",
        "tag",
    )

    def __init__(self, name: str, arguments: Sequence[Any], *, nccl: bool) -> None:
        self.name = name
        self.in_place = name in _IN_PLACE
        self.peer = self.tag = 0
        first = flattened(arguments[0])
        self.outputs = self.inputs = first
        if name in MESSAGES:
            self.peer = arguments[1]
            self.tag = arguments[2]
            self.outputs = first if name == "recv" else []
            self.inputs = first if name == "send" else []
        elif not self.in_place and name != "barrier":
            self.inputs = flattened(arguments[1])
        tensors = first or self.inputs
        self.device = tensors[0].device if nccl and tensors else _CPU
        self.is_sparse = self.in_place and bool(tensors) and tensors[0].is_sparse
        self.output_bytes = 0 if self.is_sparse else buffer_bytes(self.outputs)
        self.input_bytes = self.output_bytes if self.in_place else buffer_bytes(self.inputs)

    def describe_outputs(self) -> list[Shape]:
        """Return the shapes of buffers that can take the place of the outputs."""
        return (
            []
            if self.is_sparse
            else [shape_of(tensor, keep_strides=self.in_place) for tensor in self.outputs]
        )

    def enter(self, recorder: GroupRecorder) -> int:
        """Record the call's start in a flight recorder, and return its position."""
        return recorder.enter(CODES[self.name], self.output_bytes, self.peer)


class CollectiveCall(CallSummary):
    """A collective's arguments, with the tensors separated so that others can take their place.

    Attributes:
        is_shared: All members get the same result, so any member that has it can provide it.
        is_source: This rank is the source of a broadcast.
        options: A copy of the script's options. A send or a receive has none.
    """

    __slots__ = ("input_shapes", "is_shared", "is_source", "options", "output_shapes", "template")

    def __init__(self, name: str, arguments: Sequence[Any], group_rank: int, *, nccl: bool) -> None:
        super().__init__(name, arguments, nccl=nccl)
        self.template = _without_tensors(arguments)
        self.options: Any = None
        if name not in MESSAGES:
            self.options = self.template[-1] = copy_of_options(arguments[-1])
        self.output_shapes = self.describe_outputs()
        self.input_shapes = self.output_shapes if self.in_place else [shape_of(one) for one in self.inputs]
        if name in _ALL_GATHERS:
            self.is_shared = self.output_bytes <= MAX_SHARED_GATHER_BYTES
        else:
            self.is_shared = self.in_place and name != "reduce" and not self.is_sparse
        self.is_source = name == "broadcast" and self.options.rootRank == group_rank

    @property
    def fits_scratch(self) -> bool:
        """Whether the backend would treat scratch buffers exactly as it treats the script's tensors.

        Depending on the operation, it rejects a tensor with other strides, or sends the bytes in memory order.
        """
        if self.is_sparse:
            return self.device.type == "cpu"
        if self.name == "broadcast" and len(self.outputs) != 1:
            return False
        tensors = self.outputs if self.in_place else [*self.outputs, *self.inputs]
        ignores_strides = self.device.type == "cpu" and self.name in _COPIED_BY_GLOO
        for tensor in tensors:
            if (
                tensor.is_quantized
                or tensor.is_conj()
                or tensor.is_neg()
                or tensor.device != tensors[0].device
            ):
                return False
            if not (ignores_strides or tensor.is_contiguous() or (self.in_place and is_dense(tensor))):
                return False
        return True

    @property
    def sent(self) -> list[Tensor]:
        """The inputs whose values count. A broadcast's receivers often pass uninitialized memory."""
        return [] if self.name == "broadcast" and not self.is_source else self.inputs

    def arguments(self, outputs: Sequence[Tensor], inputs: Sequence[Tensor]) -> list[Any]:
        """Return the arguments with other tensors. In place, `inputs` is ignored."""
        arguments: list[Any] = _with_tensors(self.template, iter([*outputs, *inputs]))
        return arguments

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
        reduction = getattr(getattr(self.options, "reduceOp", None), "op", None)
        dtypes = [one.dtype for one in shapes] if reduction is not None else None
        detail = (
            [one.nbytes for one in shapes],
            dtypes,
            str(reduction),
            getattr(self.options, "rootRank", 0),
        )
        return f"{name} of {sum(one.nbytes for one in shapes)} bytes", zlib.crc32(repr(detail).encode())
