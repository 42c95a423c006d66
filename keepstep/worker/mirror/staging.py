"""Copy parts, so that they can be sent while training changes the originals.

Those on a GPU are packed there, if the device's budget has room. The training thread then only enqueues one kernel,
and the sending thread reads the result through a few pinned buffers. Otherwise they are copied to the host at once.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from keepstep.worker.mirror import entries
from keepstep.worker.mirror.entries import TensorPart
from keepstep.worker.tensors.buffers import memory_of
from keepstep.worker.tensors.device_budget import budget_of
from keepstep.worker.transfer.pinned import read_chunks, tolerate_graph_capture

_POLL_S = 0.0002
_COPY_TIMEOUT_S = 600.0  # the copy is queued behind the step's kernels and collectives
_GRANULE_BYTES = 64 << 10


@dataclass(slots=True)
class Staged:
    """An entry whose payload is at the start of `buffer`. On a GPU, it is there once `packed` has passed."""

    header: bytes
    payload_bytes: int
    buffer: Tensor | None
    packed: torch.cuda.Event | None = None
    abandoned: bool = False
    device_wait_s: float = 0.0  # how long the sender waited for the step's kernels
    device_busy_at_s: float = 0.0  # when they were last seen running

    @property
    def size_bytes(self) -> int:
        return len(self.header) + self.payload_bytes

    def chunks(self) -> Iterator[bytes | memoryview]:
        """Yield the entry's bytes, once. Each chunk is valid until the next. Raises OSError if the GPU fails."""
        assert self.buffer is not None
        if self.packed is None:
            yield self.header
            yield memory_of(self.buffer)[: self.payload_bytes]
            return
        payload, self.buffer = self.buffer, None  # the script may need the memory before the step ends
        self._await_packing(self.packed)
        yield self.header
        yield from read_chunks(payload)

    def _await_packing(self, packed: torch.cuda.Event) -> None:
        began_s = time.monotonic()
        deadline_s = began_s + _COPY_TIMEOUT_S
        try:
            torch.cuda.set_device(packed.device)  # a new thread would create a context on GPU 0
            tolerate_graph_capture()
            while not packed.query():
                if self.abandoned or time.monotonic() > deadline_s:
                    raise RuntimeError("it did not finish")
                time.sleep(_POLL_S)
                self.device_busy_at_s = time.monotonic()
                self.device_wait_s = self.device_busy_at_s - began_s
        except RuntimeError as error:
            raise OSError(f"a copy on the GPU failed: {error}") from error


def can_keep_copies(parts: Sequence[TensorPart]) -> bool:
    """Return whether `Stager.stage` would copy the parts on their own device."""
    if (gpu := _only_gpu(parts)) is not None:
        return entries.payload_bytes(parts) <= budget_of(gpu).size_bytes
    return all(part.values.is_cpu for part in parts)


def _only_gpu(parts: Sequence[TensorPart]) -> torch.device | None:
    devices = {part.values.device for part in parts}
    return next((device for device in devices if len(devices) == 1 and device.type == "cuda"), None)


class Stager:
    """Stages entries. It reuses host buffers: faulting in new pages would cost more than the copy."""

    def __init__(self) -> None:
        self._free: list[Tensor] = []
        self._idle: list[Tensor] = []  # free since before the last `trim`

    def stage(self, parts: Sequence[TensorPart]) -> tuple[Staged, Tensor]:
        """Copy the parts as they are at this point of the current stream. Returns the entry and its payload."""
        size_bytes, gpu = entries.payload_bytes(parts), _only_gpu(parts)
        if gpu is not None and size_bytes and (packed := budget_of(gpu).allocate(size_bytes)) is not None:
            entries.pack(parts, packed)
            event = torch.cuda.current_stream(gpu).record_event()
            return Staged(entries.header(parts), size_bytes, packed, event), packed
        buffer = self._buffer(size_bytes)
        for view, part in zip(entries.placed(parts, buffer), parts, strict=True):
            view.copy_(part.values)
        return Staged(entries.header(parts), size_bytes, buffer), buffer[:size_bytes]

    def release(self, staged: Staged) -> None:
        """Reuse the memory of an entry that has been sent."""
        if staged.buffer is not None:
            self._free.append(staged.buffer)

    def trim(self) -> None:
        """Free the buffers that were not used since the last call."""
        self._idle, self._free = self._free, []

    def _buffer(self, size_bytes: int) -> Tensor:
        size_bytes += -size_bytes % _GRANULE_BYTES
        for pool in (self._idle, self._free):
            for index, buffer in enumerate(pool):
                if size_bytes <= buffer.numel() <= size_bytes + size_bytes // 4:
                    return pool.pop(index)
        with torch.inference_mode(False):
            return torch.empty(size_bytes, dtype=torch.uint8, device="cpu")
