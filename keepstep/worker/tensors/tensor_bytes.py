"""Read the bytes of tensors for serialization, with one device-to-host copy per device."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from keepstep.worker.process.forked_children import ThreadLocal
from keepstep.worker.tensors.device_budget import budget_of, budgeted_contiguous
from keepstep.worker.tensors.tensors import version
from keepstep.worker.tensors.value_format import VIEW_BYTES, Segment


def host_bytes(tensor: Tensor) -> Segment:
    """Return the elements of a CPU tensor in row-major order. A large contiguous tensor is not copied."""
    plain = _plain(tensor)
    size = plain.nbytes
    if size < VIEW_BYTES:
        return ctypes.string_at(plain.data_ptr(), size) if size else b""
    memory: Any = (ctypes.c_ubyte * size).from_address(plain.data_ptr())
    memory.owner = plain  # the view keeps the storage alive
    return memoryview(memory).cast("B")


class StartedCopy:
    """A packed copy to the host that is enqueued on the current stream without waiting.

    The tensors must share a device. Raises torch.OutOfMemoryError if there is no room to pack them.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._tensors = [(one, version(one), one.nbytes) for one in tensors]
        self._host = _to_host(tensors, non_blocking=True)

    def bytes_of(self, tensors: Sequence[Tensor]) -> list[Segment] | None:
        """Return the bytes of `tensors`, or None unless all were copied and are unchanged since.

        The caller must have seen the stream pass the copy.
        """
        parts = _split(self._host, [size for _, _, size in self._tensors])
        found = {
            id(one): part
            for (one, copied_version, _), part in zip(self._tensors, parts, strict=True)
            if version(one) == copied_version
        }
        return [found[id(one)] for one in tensors] if found.keys() >= set(map(id, tensors)) else None


class _ReadAhead(ThreadLocal):
    def __init__(self) -> None:
        super().__init__()
        self.tensors: list[Tensor] = []
        self.data: dict[int, Segment] = {}  # by id
        self.finished: StartedCopy | None = None
        self.requested: list[Tensor] | None = None


_ahead = _ReadAhead()


@contextlib.contextmanager
def read_ahead(tensors: Iterable[Tensor]) -> Iterator[None]:
    """Fetch `tensors` with the block's first copy from their device. They must not change within the block."""
    _ahead.tensors = [tensor for tensor in tensors if tensor.is_cuda and tensor.layout is torch.strided]
    try:
        yield
    finally:
        _ahead.tensors, _ahead.data = [], {}


def extend_read_ahead(tensors: Iterable[Tensor]) -> None:
    """Add dense tensors to the enclosing `read_ahead` block, which discards them when it ends."""
    _ahead.tensors += [tensor for tensor in tensors if tensor.is_cuda]


def bytes_read_ahead(tensor: Tensor) -> Segment | None:
    """Return a tensor's bytes if the enclosing `read_ahead` block has fetched them."""
    return _ahead.data.get(id(tensor))


@contextlib.contextmanager
def read_from(finished: StartedCopy | None) -> Iterator[list[Tensor]]:
    """Serve the block's reads from a finished copy where possible. Yields a list of all tensors that it reads."""
    requested: list[Tensor] = []
    _ahead.finished, _ahead.requested = finished, requested
    try:
        yield requested
    finally:
        _ahead.finished = _ahead.requested = None


def device_bytes(tensors: Sequence[Tensor]) -> list[Segment]:
    """Return the bytes of tensors that share a device. They are packed there, so the stream is synchronized once."""
    if _ahead.requested is not None:
        _ahead.requested += tensors
    if _ahead.finished is not None and (copied := _ahead.finished.bytes_of(tensors)) is not None:
        return copied
    data = dict(_ahead.data)
    ahead = [one for one in _ahead.tensors if type(one) is Tensor and one.device == tensors[0].device]
    if missing := {id(one): one for one in (*tensors, *ahead) if id(one) not in data}:
        data.update(zip(missing, _copy_packed(list(missing.values())), strict=True))
    _ahead.data.update((id(one), data[id(one)]) for one in ahead)
    return [data[id(one)] for one in tensors]


def _copy_packed(tensors: Sequence[Tensor]) -> list[Segment]:
    try:
        host = _to_host(tensors, non_blocking=False)
    except torch.OutOfMemoryError:
        return [host_bytes(tensor.detach().cpu()) for tensor in tensors]
    return _split(host, [tensor.nbytes for tensor in tensors])


def _batches(tensors: Sequence[Tensor]) -> list[list[Tensor]]:
    """Divide tensors into runs that the budget has room to pack. A larger tensor is alone, and needs no packing."""
    limit_bytes = budget_of(tensors[0].device).piece_bytes
    batches: list[list[Tensor]] = []
    room_bytes = 0
    for tensor in tensors:
        if not tensor.nbytes:
            continue
        if tensor.nbytes > room_bytes:
            batches.append([])
            room_bytes = limit_bytes
        batches[-1].append(tensor)
        room_bytes -= tensor.nbytes
    return batches


def _pack(tensors: Sequence[Tensor]) -> Tensor:
    if len(tensors) == 1:
        tensors = [budgeted_contiguous(tensors[0].detach())]
    flat = [_plain(one).as_strided((one.numel(),), (1,)).view(torch.uint8) for one in tensors]
    return flat[0] if len(flat) == 1 else torch.cat(flat)


def _to_host(tensors: Sequence[Tensor], *, non_blocking: bool) -> Tensor:
    size_bytes = sum(tensor.nbytes for tensor in tensors)
    host = torch.empty(size_bytes, dtype=torch.uint8, device="cpu", pin_memory=tensors[0].is_cuda)
    start = 0
    for packed in map(_pack, _batches(tensors)):
        stop = start + packed.numel()
        # The copies share a stream, so waiting for the last one waits for all.
        host[start:stop].copy_(packed, non_blocking=non_blocking or stop < size_bytes)
        start = stop
    return host


def _split(host: Tensor, sizes: Iterable[int]) -> list[Segment]:
    data = host_bytes(host)
    segments, offset = [], 0
    for size in sizes:
        segments.append(data[offset : offset + size])
        offset += size
    return segments


def _plain(tensor: Tensor) -> Tensor:
    return tensor.detach().resolve_conj().resolve_neg().contiguous()
