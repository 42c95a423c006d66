"""Allocate, checksum and copy the memory of storages, on any device.

Copies and checksums work on flat uint8 tensors. Checksums are equal on every device.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import hashlib
import math
import struct
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, UntypedStorage

from keepstep.system.host_memory import room_for_copies_bytes
from keepstep.worker.process.cuda_graphs import select_gpu, side_stream
from keepstep.worker.tensors.buffers import host_memory
from keepstep.worker.tensors.checksums import checksums
from keepstep.worker.tensors.device_budget import budget_of
from keepstep.worker.tensors.tensors import dtype_named

CHUNK_BYTES = 2 << 20  # the unit of checksums
_CHUNKS_PER_CALL = 1024  # bounds the scratch memory of a checksum
_ALWAYS_GRANTED_BYTES = 64 << 10  # a copy of this size is made however little host memory is free
_READING_LASTS_S = 1.0


class Geometry(NamedTuple):
    """How a tensor views its storage."""

    dtype: str
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int

    @classmethod
    def of(cls, tensor: Tensor) -> Geometry:
        return cls(str(tensor.dtype), tuple(tensor.shape), tensor.stride(), int(tensor.storage_offset()))

    def view(self, storage: UntypedStorage) -> Tensor:
        empty = torch.empty(0, dtype=dtype_named(self.dtype), device=storage.device)
        return empty.set_(storage, self.offset, self.shape, self.stride)


def view_of(storage: UntypedStorage) -> Tensor:
    """Return a storage's bytes. Writes through the result are invisible to autograd."""
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def allocate(size_bytes: int, device_type: str) -> UntypedStorage:
    """Return a zeroed storage on this worker's device of that type."""
    return torch.zeros(size_bytes, dtype=torch.uint8, device=device_type).untyped_storage()


def fits(storage: UntypedStorage, size_bytes: int, device_type: str) -> bool:
    return storage.nbytes() == size_bytes and storage.device.type == device_type


class _HostRoom:
    """Grants host memory for copies. Reading the limits takes too long to do it for each tensor at each step."""

    def __init__(self) -> None:
        self._read_s = -math.inf
        self._room_bytes = 0
        self._has_granted = False  # since the reading; those copies may have been freed again

    def take(self, size_bytes: int) -> bool:
        now_s = time.monotonic()
        if now_s - self._read_s > _READING_LASTS_S or (size_bytes > self._room_bytes and self._has_granted):
            self._read_s, self._room_bytes, self._has_granted = now_s, room_for_copies_bytes(), False
        if size_bytes > self._room_bytes:
            return False
        self._room_bytes -= size_bytes
        self._has_granted = True
        return True


_host_room = _HostRoom()


def copy_to_host(data: Tensor) -> Tensor | None:
    """Return a copy in host memory, or None if that would bring the node or its container close to the limit."""
    if data.nbytes > _ALWAYS_GRANTED_BYTES and not _host_room.take(data.nbytes):
        return None
    return data.to("cpu", copy=True)


def copy_of(data: Tensor) -> Tensor | None:
    """Return a copy on the same device. Beyond a GPU's budget, and for the CPU, see `copy_to_host`."""
    buffer = budget_of(data.device).allocate(data.nbytes) if data.is_cuda else None
    return copy_to_host(data) if buffer is None else buffer.copy_(data)


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    if targets:
        torch._foreach_copy_(list(targets), list(sources))


def write(storage: UntypedStorage, content: bytes) -> None:
    """Give a storage these bytes. Host memory that already has them is not written: it may be read-only."""
    if not content:
        return
    if storage.device.type != "cpu":
        view_of(storage).copy_(torch.frombuffer(bytearray(content), dtype=torch.uint8))
    elif not content.startswith(host_memory(storage.data_ptr(), len(content))):
        ctypes.memmove(storage.data_ptr(), content, len(content))


def chunks_of(data: Tensor) -> tuple[Tensor, ...]:
    return (data,) if data.numel() <= CHUNK_BYTES else data.split(CHUNK_BYTES)


def sums_of(views: Sequence[Tensor]) -> list[int]:
    """Return one checksum per tensor."""
    found: list[int] = []
    for start in range(0, len(views), _CHUNKS_PER_CALL):
        batch = {str(index): data for index, data in enumerate(views[start : start + _CHUNKS_PER_CALL])}
        sums = checksums(batch)
        found += [sums[name] for name in batch]
    return found


def chunk_sums(views: Sequence[Tensor]) -> list[tuple[int, ...]]:
    """Return the checksums of each tensor's chunks."""
    chunks = [chunks_of(data) for data in views]
    sums = iter(sums_of([chunk for parts in chunks for chunk in parts]))
    return [tuple(next(sums) for _ in parts) for parts in chunks]


def fingerprint(size_bytes: int, sums: Sequence[int]) -> str:
    """Return a name for the content that has these chunk checksums."""
    packed = struct.pack(f"<{len(sums) + 1}q", size_bytes, *sums)
    return hashlib.blake2b(packed, digest_size=12).hexdigest()


def fingerprints(views: Sequence[Tensor]) -> list[str]:
    return [fingerprint(data.numel(), sums) for data, sums in zip(views, chunk_sums(views), strict=True)]


def await_stream(data: Tensor) -> None:
    """Wait until a copy of `data` would start at once. Call before taking a lock that a recovery needs.

    After a failure, a stream that waits for a direct collective never continues.
    """
    if data.is_cuda and not torch.cuda.is_current_stream_capturing():
        torch.cuda.current_stream(data.device).synchronize()


class DeviceOrder:
    """Lets another thread read GPU memory without waiting for what the script has queued since `mark`.

    The script's stream may be waiting for a collective that cannot end before the transfer does.
    """

    def __init__(self) -> None:
        self._marked: tuple[int, torch.cuda.Event] | None = None

    def mark(self) -> None:
        """Order later reads after the work that this thread has queued."""
        if torch.cuda.is_initialized():
            stream = torch.cuda.current_stream()
            self._marked = (stream.device.index, stream.record_event())

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        if self._marked is None:
            yield
            return
        device, event = self._marked
        select_gpu(device)
        stream = _side_stream(device)
        stream.wait_event(event)
        with torch.cuda.stream(stream):
            yield


_side_stream = functools.cache(side_stream)
