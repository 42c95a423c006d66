"""Read the bytes of tensors for serialization, with one device-to-host copy per device."""

from __future__ import annotations

import contextlib
import ctypes
import threading
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from keepstep.trainer.state.value_format import VIEW_BYTES, Segment


def host_bytes(tensor: Tensor) -> Segment:
    """Return the elements of a CPU tensor in row-major order. A large contiguous tensor is not copied."""
    plain = _plain(tensor)
    size = plain.nbytes
    if size < VIEW_BYTES:
        return ctypes.string_at(plain.data_ptr(), size) if size else b""
    memory: Any = (ctypes.c_ubyte * size).from_address(plain.data_ptr())
    memory.owner = plain  # the view keeps the storage alive
    return memoryview(memory).cast("B")


class _ReadAhead(threading.local):
    def __init__(self) -> None:
        self.tensors: list[Tensor] = []
        self.data: dict[int, Segment] = {}  # by id


_ahead = _ReadAhead()


@contextlib.contextmanager
def read_ahead(tensors: Iterable[Tensor]) -> Iterator[None]:
    """Fetch `tensors` with the block's first copy from their device. They must not change within the block."""
    _ahead.tensors = [tensor for tensor in tensors if tensor.is_cuda and tensor.layout is torch.strided]
    try:
        yield
    finally:
        _ahead.tensors, _ahead.data = [], {}


def device_bytes(tensors: Sequence[Tensor]) -> list[Segment]:
    """Return the bytes of tensors that share a device. They are packed there, so the stream is synchronized once."""
    data = dict(_ahead.data)
    ahead = [one for one in _ahead.tensors if type(one) is Tensor and one.device == tensors[0].device]
    if missing := {id(one): one for one in (*tensors, *ahead) if id(one) not in data}:
        data.update(zip(missing, _copy_packed(list(missing.values())), strict=True))
    _ahead.data.update((id(one), data[id(one)]) for one in ahead)
    return [data[id(one)] for one in tensors]


def _copy_packed(tensors: Sequence[Tensor]) -> list[Segment]:
    try:
        flat = [_plain(one).as_strided((one.numel(),), (1,)).view(torch.uint8) for one in tensors]
        packed = flat[0] if len(flat) == 1 else torch.cat(flat)
    except torch.OutOfMemoryError:
        return [host_bytes(tensor.detach().cpu()) for tensor in tensors]
    host = torch.empty(packed.shape, dtype=torch.uint8, device="cpu", pin_memory=packed.is_cuda)
    data = host_bytes(host.copy_(packed))
    segments, offset = [], 0
    for tensor in tensors:
        segments.append(data[offset : offset + tensor.nbytes])
        offset += tensor.nbytes
    return segments


def _plain(tensor: Tensor) -> Tensor:
    return tensor.detach().resolve_conj().resolve_neg().contiguous()
