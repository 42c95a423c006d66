"""Copy parts, so that they can be sent while training changes the originals.

Those on a GPU are packed and summed there, if the device's budget has room. The training thread then only enqueues
two kernels. Other parts are copied to the host at once. If the mirror is in shared memory, that copy would take
as long as writing them there, so they are read in place while the training thread waits. So they are if the
host has no room for copies.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from keepstep import clock
from keepstep.worker.mirror.transport.bodies import LARGE_BYTES, ROW_BYTES, BodyWriter, sum_columns
from keepstep.worker.mirror.transport.entries import EntryFormat, EntryTensors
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
        size_bytes: That of the header and the sources.
        sums: Their `sum_columns`.
        host_buffer: The stager's memory that holds them.
        device_wait_s: How long the sender waited for the step's kernels, until `device_busy_at_s`.
    """

    header: bytes
    sources: list[Tensor]
    size_bytes: int
    ready: torch.cuda.Event | None = None
    sums: Tensor | None = None
    host_buffer: Tensor | None = None
    abandoned: bool = False
    device_wait_s: float = 0.0
    device_busy_at_s: float = 0.0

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


def gains_from_early_copy(entry_format: EntryFormat, *, avoids_host_copies: bool) -> bool:
    """Return whether `Stager.stage` would copy the parts on their own device, and faster than they are written."""
    if (gpu := entry_format.gpu) is not None:
        return _packed_bytes(entry_format.payload_bytes) <= budget_of(gpu).size_bytes
    return not avoids_host_copies and entry_format.is_on_host


def in_place(entry: EntryTensors) -> Staged | None:
    """Return an entry that reads the parts themselves, or None if they are better copied."""
    entry_format = entry.format
    if entry_format.payload_bytes < LARGE_BYTES or entry_format.device is None:
        return None
    if gains_from_early_copy(entry_format, avoids_host_copies=True) or not entry.has_plain_bytes:
        return None
    gpu = entry_format.gpu
    ready = None if gpu is None else torch.cuda.current_stream(gpu).record_event()
    header = entry_format.header
    return Staged(header, entry.byte_pieces, len(header) + entry_format.payload_bytes, ready)


def _packed_bytes(payload_bytes: int) -> int:
    """Return the GPU memory for a payload. A large one is padded to whole rows, and followed by their sums."""
    if payload_bytes < LARGE_BYTES:
        return payload_bytes
    return payload_bytes + -payload_bytes % ROW_BYTES + ROW_BYTES


def _pack(entry: EntryTensors, gpu: torch.device) -> Staged | None:
    payload_bytes = entry.format.payload_bytes
    packed = budget_of(gpu).allocate(_packed_bytes(payload_bytes))
    if packed is None:
        return None
    entry.pack(packed.as_strided((payload_bytes,), (1,)))  # faster than slicing
    sums = None
    if payload_bytes >= LARGE_BYTES:
        packed, sums = packed.split_with_sizes((packed.numel() - ROW_BYTES, ROW_BYTES))
        sum_columns(packed, sums)
    header = entry.format.header
    ready = torch.cuda.current_stream(gpu).record_event()
    return Staged(header, [packed], len(header) + packed.nbytes, ready, sums)


class Stager:
    """Stages entries. It reuses host buffers: faulting in new pages would cost more than the copy."""

    def __init__(self) -> None:
        self._free: list[Tensor] = []
        self._idle: list[Tensor] = []  # free since before the last `trim`

    def stage(self, entry: EntryTensors) -> Staged:
        """Copy the parts as they are at this point of the current stream. The entry has one source."""
        entry_format = entry.format
        size_bytes = entry_format.payload_bytes
        gpu = entry_format.gpu
        if gpu is not None and size_bytes and (staged := _pack(entry, gpu)) is not None:
            return staged
        buffer = self._buffer(size_bytes)
        payload = buffer[:size_bytes]
        if size_bytes and entry_format.dtype is not None and entry_format.is_on_host:
            entry.pack(payload)
        else:
            for view, values in zip(entry.placed(buffer), entry.values, strict=True):
                view.copy_(values)
        header = entry_format.header
        return Staged(header, [payload], len(header) + size_bytes, host_buffer=buffer)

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
