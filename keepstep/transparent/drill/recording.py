"""Records a rank's collectives for a drill, and answers the drill's collectives from that recording."""

from __future__ import annotations

import contextlib
import pickletools
import re
import sys
import time
import traceback
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NoReturn

import torch
from torch import Tensor

from keepstep.core.drill_budget import mebibytes
from keepstep.transparent.collectives.operations.scratch import copy_all
from keepstep.transparent.collectives.tap import Tap
from keepstep.transparent.drill.prediction import MIN_COMPARED_BYTES, SEGMENT_COUNT, UsualStep
from keepstep.transparent.drill.room import GrowthCheck, NoRoomError
from keepstep.transparent.drill.stall import StallClock, StallLimitError
from keepstep.worker.tensors.buffers import memory_of
from keepstep.worker.tensors.checksums import ROW_BYTES, as_bytes, checksums

#: The functions, as `module.name`, whose collectives carry timings for a log or the answers of a silenced server.
#: A drill cannot have the rank's inputs for those. Integrations add them.
UNCOMPARED_SENDERS: set[str] = set()

_COPY_BYTES = 64 << 20  # between two looks at the clock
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


def _content_key(data: Tensor) -> tuple[int, int, int] | None:
    """Return a key that equal bytes share, computed on their device. None if they are not worth comparing."""
    size_bytes = data.numel()
    if size_bytes < MIN_COMPARED_BYTES or data.storage_offset() % 8:
        return None
    # A checksum adds up columns, so it misses a value that has moved to another row, as in a mask.
    rows = data[: size_bytes - size_bytes % ROW_BYTES].view(torch.int64).view(-1, ROW_BYTES // 8)
    return size_bytes, checksums({"data": data})["data"], hash(bytes(memory_of(rows.sum(1).cpu())))


class CollectiveRecorder(Tap):
    """The tap of a live rank's collectives. Equal results share one copy. It never raises.

    Attributes:
        failure: Why the recording was abandoned, if it was.
        extra_s: By how much the recorded segments would exceed two usual steps without a drill.
    """

    def __init__(self, limit_bytes: int, clock: StallClock, usual: UsualStep) -> None:
        self.calls: list[DrilledCollective] = []
        self.failure: str | None = None
        self.kept_bytes = 0
        self.extra_s = 0.0
        self._limit_bytes = limit_bytes
        self._without_result: dict[int, str] = {}  # operations, by the ids of their calls
        self._growth = GrowthCheck()
        self._clock = clock
        self.usual = usual
        self._kept: dict[tuple[int, int, int], memoryview] = {}
        self._began_s = time.monotonic()
        self._earlier_stall_s = clock.spent_s
        self._gpu_wait_s = 0.0
        self._counted_wait_s = 0.0

    def issued(self, channel: str, op: str, inputs: Sequence[Tensor]) -> Callable[[Sequence[Tensor]], None]:
        """Record a collective, and return the function that records its outputs."""
        call = DrilledCollective(channel, op, [])
        if self.failure is None:
            self.calls.append(call)
            self._without_result[id(call)] = op
            with self._abandoning(op):
                self._wait_for_gpu(inputs)
                with self._clock.running():
                    self._clock.check()
                    call.inputs = _checksums(op, inputs)
        return lambda outputs: self._completed(call, outputs)

    def why_unusable(self) -> str | None:
        """Return why a drill could not play the recording. Call at a commit point."""
        op = next(iter(self._without_result.copy().values()), None)
        if self.failure is None and op is not None:
            self.abandon(f"a call of {op} has no result, as after invalid arguments")
        return self.failure

    def _completed(self, call: DrilledCollective, outputs: Sequence[Tensor]) -> None:
        self._without_result.pop(id(call), None)
        if self.failure is None:
            with self._abandoning(call.op):
                self._wait_for_gpu(outputs)
                with self._clock.running():
                    call.outputs = [self._keep(as_bytes(part)) for part in _dense_parts(outputs)]

    def _wait_for_gpu(self, tensors: Sequence[Tensor]) -> None:
        """Wait for the script's kernels, as reading the tensors would.

        The GPU trains meanwhile, but its computation and communication no longer overlap. So these waits are a stall
        only as far as the steps have fallen behind their usual pace.
        """
        device = next((tensor.device for tensor in tensors if tensor.is_cuda), None)
        if device is None:
            return
        began_s = time.monotonic()
        torch.cuda.current_stream(device).synchronize()
        now_s = time.monotonic()
        self._gpu_wait_s += now_s - began_s
        steps_done = min(SEGMENT_COUNT, len(self.calls) / max(1, self.usual.traffic.collectives))
        copying_s = self._clock.spent_s - self._earlier_stall_s - self._counted_wait_s
        behind_s = now_s - self._began_s - copying_s - steps_done * self.usual.duration_s - self.extra_s
        counted_s = min(self._gpu_wait_s, max(0.0, behind_s))
        self._clock.add(counted_s - self._counted_wait_s)
        self._counted_wait_s = counted_s

    def _keep(self, data: Tensor) -> memoryview:
        """Return a host copy of the bytes, which is an earlier one if that is equal."""
        self._clock.check()
        key = _content_key(data)
        if key is not None and (earlier := self._kept.get(key)) is not None:
            return earlier
        self.kept_bytes += data.numel()
        if self.kept_bytes > self._limit_bytes:
            raise MemoryError
        host = torch.empty_like(data, device="cpu")
        for start in range(0, data.numel(), _COPY_BYTES):
            self._clock.check()
            piece = data[start : start + _COPY_BYTES]
            self._growth.add(piece.numel())
            host[start : start + _COPY_BYTES].copy_(piece)
        copy = memory_of(host)
        if key is not None:
            self._kept[key] = copy
        return copy

    @contextlib.contextmanager
    def _abandoning(self, op: str) -> Iterator[None]:
        """Abandon the recording if the block raises an exception."""
        try:
            yield
        except StallLimitError as error:
            self.abandon(f"recording its collectives {error}")
        except NoRoomError as error:
            self.abandon(f"the recording of its collectives is incomplete: {error}")
        except MemoryError:
            self.abandon(
                f"recording its collectives needs more than the {mebibytes(self._limit_bytes)} of host memory "
                "that the nodes can spare. Give the job more memory"
            )
        except Exception as error:
            self.abandon(f"its {op} cannot be recorded: {error}")

    def abandon(self, reason: str) -> None:
        """Record nothing more, and free the memory."""
        with self._clock.running():
            self.failure = reason
            self.calls = []
            self._kept = {}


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
