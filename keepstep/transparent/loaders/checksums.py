"""Checksums of batches and arrays. They are equal across processes, and sample large values to stay cheap."""

from __future__ import annotations

import ctypes
import sys
import zlib
from collections import deque
from itertools import islice
from typing import Any

import torch

from keepstep.transparent.snapshot.layout import layout_of, read_slot

BLOCKS, BLOCK_BYTES = 16, 1024
MAX_VALUES = 256  # visited per batch
MAX_WIDTH = 32  # visited per container
MAX_GATHERED_ITEMS = 1 << 18  # of an array that must be copied because it is not contiguous


def is_array(value: object) -> bool:
    """Return whether `value` is a plain tensor or numpy array whose memory this process can read."""
    if type(value) is torch.Tensor:
        return value.device.type == "cpu" and value.layout == torch.strided and not value.is_nested
    numpy = sys.modules.get("numpy")
    return numpy is not None and issubclass(type(value), numpy.ndarray) and not value.dtype.hasobject  # type: ignore[attr-defined]


def memory_of(array: Any) -> tuple[int, int] | None:
    """Return the address and size of an array's elements, or None if they are not contiguous."""
    if type(array) is torch.Tensor:
        return (array.data_ptr(), array.nbytes) if array.is_contiguous() else None
    return (array.ctypes.data, array.nbytes) if array.flags.c_contiguous else None


def memory_checksum(address: int, size: int) -> int:
    """Return a checksum of evenly spaced blocks, the first and the last included."""
    if size <= BLOCKS * BLOCK_BYTES:
        return zlib.crc32(ctypes.string_at(address, size)) if size else 0
    starts = (address + (size - BLOCK_BYTES) * n // (BLOCKS - 1) for n in range(BLOCKS))
    return zlib.crc32(b"".join([ctypes.string_at(start, BLOCK_BYTES) for start in starts]))


def batch_checksum(batch: object, *, with_slots: bool = False) -> int | None:
    """Return a checksum of a batch's arrays, numbers and strings, or None if it cannot be read.

    Other objects count by their attributes. The checksums of loader workers in stored checkpoints are without slots.
    """
    try:
        return _batch_checksum(batch, with_slots)
    except Exception:  # an unusual object must not stop the training
        return None


def _batch_checksum(batch: object, with_slots: bool) -> int:
    checksum, waiting = 0, deque([batch])
    for _ in range(MAX_VALUES):
        if not waiting:
            break
        value: Any = waiting.popleft()
        kind, text = type(value), b""
        if kind in (int, float, bool) or (kind.__module__ == "numpy" and hasattr(value, "is_integer")):
            text = hash(value).to_bytes(8, "little", signed=True) if value == value else b"nan"
        elif kind is str:
            text = value[:BLOCK_BYTES].encode(errors="replace")
        elif kind is bytes:
            text = value[:BLOCK_BYTES]
        elif is_array(value):
            text = f"{tuple(value.shape)}{_array_checksum(value)}".encode()
        elif issubclass(kind, torch.Tensor):
            with torch._C.DisableTorchFunctionSubclass():
                plain = value.as_subclass(torch.Tensor) if kind is not torch.Tensor else None
            waiting.append(plain if type(plain) is torch.Tensor else None)
        elif issubclass(kind, (list, tuple)):
            waiting.extend(value[:: -(-len(value) // MAX_WIDTH) or 1])
        else:
            fields = value if issubclass(kind, dict) else getattr(value, "__dict__", {})
            waiting.extend(islice(fields.values(), MAX_WIDTH))
            if with_slots and (layout := layout_of(kind)) is not None:
                waiting.extend(read_slot(slot, value) for slot in layout.slots)
        checksum = zlib.crc32(text, checksum)
    return checksum


def _array_checksum(array: Any) -> int:
    if (memory := memory_of(array)) is None:
        is_tensor = type(array) is torch.Tensor
        if (array.numel() if is_tensor else array.size) > MAX_GATHERED_ITEMS:
            return _array_checksum(array[0] if array.ndim > 1 else array[:MAX_GATHERED_ITEMS])
        return _array_checksum(array.contiguous() if is_tensor else array.copy())
    return memory_checksum(*memory)
