"""Records a rank's collectives for a drill, and answers the drill's collectives from that recording."""

from __future__ import annotations

import contextlib
import pickletools
import re
import sys
import traceback
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NoReturn

import torch
from torch import Tensor

from keepstep.transparent.collectives.issuer import Tap
from keepstep.transparent.collectives.operations.scratch import copy_all
from keepstep.transparent.drill.room import mebibytes
from keepstep.worker.process import overhead
from keepstep.worker.tensors.buffers import memory_of
from keepstep.worker.tensors.checksums import as_bytes, checksums

#: The functions, as `module.name`, whose collectives carry timings for a log or the answers of a silenced server.
#: A drill cannot have the rank's inputs for those. Integrations add them.
UNCOMPARED_SENDERS: set[str] = set()

_PICKLE_STARTS = (b"\x80\x02", b"\x80\x03", b"\x80\x04", b"\x80\x05")
_STORAGE_KEY = re.compile(rb"Storage\nq.X.\0\0\0(\d{6,})", re.DOTALL)


@dataclass(slots=True)
class DrilledCollective:
    """A collective: the checksums of its inputs, and the bytes of its outputs."""

    channel: str
    op: str
    inputs: list[int]
    outputs: list[memoryview] = field(default_factory=list)


def _dense_parts(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return the tensors, with the indices and values in place of a sparse one."""
    return [
        part.detach()
        for tensor in tensors
        for part in ((tensor._indices(), tensor._values()) if tensor.is_sparse else (tensor,))
    ]


def _checksums(op: str, tensors: Sequence[Tensor]) -> list[int]:
    named = {str(index): _meaningful(op, part) for index, part in enumerate(_dense_parts(tensors))}
    sums = checksums(named)
    return [sums[name] for name in named]


def _meaningful(op: str, tensor: Tensor) -> Tensor:
    """Return an input without the bytes of a pickle that do not depend on its objects.

    `all_gather_object` and its like pad a pickle with uninitialized memory, and a pickled tensor has an address.
    """
    if tensor.dtype != torch.uint8 or tensor.dim() != 1 or bytes(tensor[:2].tolist()) not in _PICKLE_STARTS:
        return tensor
    data = bytes(memory_of(as_bytes(tensor).to("cpu", copy=True)))
    if op not in ("broadcast", "send"):  # these have several pickles, and no padding
        with contextlib.suppress(ValueError):  # it only began like a pickle
            data = data[: max(position or 0 for _, _, position in pickletools.genops(data)) + 1]
    for address in _STORAGE_KEY.findall(data):
        data = data.replace(address, b"")
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _is_in_uncompared_sender() -> bool:
    return any(
        f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}" in UNCOMPARED_SENDERS
        for frame, _ in traceback.walk_stack(sys._getframe())
    )


def _from_bytes(data: memoryview, dtype: torch.dtype) -> Tensor:
    return torch.frombuffer(data, dtype=dtype) if data.nbytes else torch.empty(0, dtype=dtype, device="cpu")


def _recorded(output: Tensor, parts: Iterator[memoryview]) -> Tensor:
    """Return the next recorded result, in the shape of `output`. Raises RuntimeError if it has another size."""
    if not output.is_sparse:
        return _from_bytes(next(parts), output.dtype).view(output.shape)
    indices = _from_bytes(next(parts), torch.int64).view(output.sparse_dim(), -1)
    values = _from_bytes(next(parts), output.dtype).view(
        indices.shape[1], *output.shape[output.sparse_dim() :]
    )
    return torch.sparse_coo_tensor(indices, values, output.shape, check_invariants=False).coalesce()


class CollectiveRecorder(Tap):
    """The tap of a live rank's collectives. It never raises.

    Attributes:
        failure: Why the recording was abandoned, or an empty string.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.calls: list[DrilledCollective] = []
        self.failure = ""
        self._limit_bytes = self._left_bytes = limit_bytes

    @overhead.DRILL
    def issued(self, channel: str, op: str, inputs: Sequence[Tensor]) -> Callable[[Sequence[Tensor]], None]:
        """Record a collective, and return the function that records its outputs."""
        call = DrilledCollective(channel, op, [])
        if not self.failure:
            try:
                call.inputs = _checksums(op, inputs)
                self.calls.append(call)
            except Exception as error:
                self._abandon(f"the inputs of {op} cannot be read: {error}")
        return lambda outputs: self._completed(call, outputs)

    @overhead.DRILL
    def _completed(self, call: DrilledCollective, outputs: Sequence[Tensor]) -> None:
        if self.failure:
            return
        try:
            outputs = _dense_parts(outputs)
            self._left_bytes -= sum(output.nbytes for output in outputs)
            if self._left_bytes < 0:
                self._abandon(
                    f"the results of two steps' collectives need more than the {mebibytes(self._limit_bytes)} of "
                    "host memory that its node can spare. Give the job more memory"
                )
                return
            call.outputs = [memory_of(as_bytes(output).to("cpu", copy=True)) for output in outputs]
        except Exception as error:
            self._abandon(f"the results of {call.op} cannot be copied: {error}")

    def _abandon(self, reason: str) -> None:
        self.failure, self.calls = reason, []


class Player(Tap):
    """The tap of a drill's collectives. `diverged` gets a departure after which the recording is of no use.

    Attributes:
        other_inputs: The first collective whose inputs differed. It got the rank's results all the same.
    """

    def __init__(self, calls: Sequence[DrilledCollective], diverged: Callable[[str], NoReturn]) -> None:
        self.other_inputs = ""
        self._diverged = diverged
        self._channels: defaultdict[str, deque[DrilledCollective]] = defaultdict(deque)
        for call in calls:
            self._channels[call.channel].append(call)

    def answer(self, channel: str, op: str, inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> bool:
        """Check a collective against the rank's, and fill in its outputs."""
        if not self._channels[channel]:
            self._diverged(f"it called {op} once more than the rank")
        call = self._channels[channel].popleft()
        if call.op != op:
            self._diverged(f"it called {op} where the rank called {call.op}")
        try:
            parts = iter(call.outputs)
            results = [_recorded(output, parts) for output in outputs]
        except (RuntimeError, ValueError, StopIteration):
            self._diverged(f"its {op} has other sizes than the rank's")
        if not self.other_inputs and _checksums(op, inputs) != call.inputs and not _is_in_uncompared_sender():
            self.other_inputs = op
        copy_all(outputs, results)
        return True

    def check_exhausted(self) -> None:
        """Check that every recorded collective was called."""
        for calls in self._channels.values():
            if calls:
                self._diverged(f"it left out the rank's {calls[0].op}")
