"""Copy parts, so that they can be sent while training changes the originals.

Those on a GPU are packed and summed there, if the device's budget has room. The training thread then only enqueues
two kernels. Other parts are copied to the host at once. If the mirror is in shared memory, that copy would take
as long as writing them there, so they are read in place while the training thread waits. So they are if the
host has no room for copies.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from keepstep import clock
from keepstep.worker.mirror.transport import entries
from keepstep.worker.mirror.transport.bodies import LARGE_BYTES, ROW_BYTES, BodyWriter, sum_columns
from keepstep.worker.mirror.transport.entries import TensorPart
from keepstep.worker.process.cuda_graphs import select_gpu
from keepstep.worker.tensors.buffers import memory_of
from keepstep.worker.tensors.device_budget import budget_of
from keepstep.worker.transfer.pinned import await_event

_COPY_TIMEOUT_S = 600.0  # the copy is queued behind the step's kernels and collectives
_GRANULE_BYTES = 64 << 10


@dataclass(slots=True)
class Staged:
    """The `Body` of an entry with tensors.

    Attributes:
        sources: Flat uint8 tensors on one device that make up the payload. On a GPU, only once `ready` has passed.
        sums: Their `sum_columns`.
        host_buffer: The stager's memory that holds them.
        device_wait_s: How long the sender waited for the step's kernels, until `device_busy_at_s`.
    """

    header: bytes
    sources: list[Tensor]
    ready: torch.cuda.Event | None = None
    sums: Tensor | None = None
    host_buffer: Tensor | None = None
    abandoned: bool = False
    device_wait_s: float = 0.0
    device_busy_at_s: float = 0.0
    size_bytes: int = field(init=False)

    def __post_init__(self) -> None:
        self.size_bytes = len(self.header) + sum(source.nbytes for source in self.sources)

    def write_to(self, target: BodyWriter) -> None:
        if self.ready is None:
            target.write([self.header, *map(memory_of, self.sources)])
            return
        select_gpu(self.ready.device)
        if not self.ready.query():
            began_s = clock.running_s()
            await_event(self.ready, _COPY_TIMEOUT_S, lambda: self.abandoned)
            self.device_busy_at_s = clock.running_s()
            self.device_wait_s = self.device_busy_at_s - began_s
        target.write([self.header])
        target.write_from_gpu(self.sources, self.sums)

    def release(self) -> None:
        # The script may need the GPU's memory before the step ends.
        self.sources = []
        self.sums = None


def gains_from_early_copy(parts: Sequence[TensorPart], *, avoids_host_copies: bool) -> bool:
    """Return whether `Stager.stage` would copy the parts on their own device, and faster than they are written."""
    if (gpu := _only_gpu(parts)) is not None:
        return _packed_bytes(entries.payload_bytes(parts)) <= budget_of(gpu).size_bytes
    return not avoids_host_copies and all(part.values.is_cpu for part in parts)


def in_place(parts: Sequence[TensorPart]) -> Staged | None:
    """Return an entry that reads the parts themselves, or None if they are better copied."""
    if entries.payload_bytes(parts) < LARGE_BYTES or gains_from_early_copy(parts, avoids_host_copies=True):
        return None
    if any(part.values.is_conj() or part.values.is_neg() for part in parts):
        return None
    gpu = _only_gpu(parts)
    if gpu is None and not all(part.values.is_cpu for part in parts):
        return None
    sources = entries.payload_pieces(parts)
    ready = None if gpu is None else torch.cuda.current_stream(gpu).record_event()
    return Staged(entries.header(parts), sources, ready)


def _packed_bytes(payload_bytes: int) -> int:
    """Return the GPU memory for a payload. A large one is padded to whole rows, and followed by their sums."""
    if payload_bytes < LARGE_BYTES:
        return payload_bytes
    return payload_bytes + -payload_bytes % ROW_BYTES + ROW_BYTES


def _pack(parts: Sequence[TensorPart], payload_bytes: int, gpu: torch.device) -> Staged | None:
    packed = budget_of(gpu).allocate(_packed_bytes(payload_bytes))
    if packed is None:
        return None
    entries.pack(parts, packed[:payload_bytes])
    sums = None
    if payload_bytes >= LARGE_BYTES:
        packed, sums = packed[:-ROW_BYTES], packed[-ROW_BYTES:]
        sum_columns(packed, sums)
    return Staged(entries.header(parts), [packed], torch.cuda.current_stream(gpu).record_event(), sums)


def _only_gpu(parts: Sequence[TensorPart]) -> torch.device | None:
    devices = {part.values.device for part in parts}
    return next((device for device in devices if len(devices) == 1 and device.type == "cuda"), None)


class Stager:
    """Stages entries. It reuses host buffers: faulting in new pages would cost more than the copy."""

    def __init__(self) -> None:
        self._free: list[Tensor] = []
        self._idle: list[Tensor] = []  # free since before the last `trim`

    def stage(self, parts: Sequence[TensorPart]) -> Staged:
        """Copy the parts as they are at this point of the current stream. The entry has one source."""
        size_bytes, gpu = entries.payload_bytes(parts), _only_gpu(parts)
        if gpu is not None and size_bytes and (staged := _pack(parts, size_bytes, gpu)) is not None:
            return staged
        buffer = self._buffer(size_bytes)
        if size_bytes and entries.common_dtype(parts) and all(part.values.is_cpu for part in parts):
            entries.pack(parts, buffer[:size_bytes])
        else:
            for view, part in zip(entries.placed(parts, buffer), parts, strict=True):
                view.copy_(part.values)
        return Staged(entries.header(parts), [buffer[:size_bytes]], host_buffer=buffer)

    def release(self, staged: Staged) -> None:
        """Reuse the memory of an entry that has been sent."""
        if staged.host_buffer is not None:
            self._free.append(staged.host_buffer)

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
