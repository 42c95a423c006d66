"""Expose a CPU tensor's memory as a memoryview, for zero-copy socket I/O."""

from __future__ import annotations

import ctypes
import operator
import os
from collections.abc import Iterable
from itertools import repeat

import torch

_Memory = ctypes.c_ubyte * (1 << 46)  # one type for all sizes: only the garbage collector frees a type
# The address space from its second byte. A slice of it is much faster to make than a ctypes array.
_ADDRESS_SPACE = memoryview((ctypes.c_ubyte * (1 << 62)).from_address(1))


def view(tensor: torch.Tensor, name: str = "tensor") -> memoryview:
    """Return a writable view of the tensor's bytes that keeps its storage alive.

    Raises ValueError, mentioning `name`, if the tensor is not dense, contiguous CPU memory.
    """
    if is_viewable(tensor):
        return memory_of(tensor)
    if not tensor.is_cpu or tensor.layout is not torch.strided:
        raise ValueError(
            f"{name}: not a dense CPU tensor ({tensor.device}, {tensor.layout}); use a staging copy"
        )
    raise ValueError(
        f"{name}: not contiguous (shape {tuple(tensor.shape)}, strides {tensor.stride()}); use a staging copy"
    )


def is_viewable(tensor: torch.Tensor) -> bool:
    """Return whether `view` accepts the tensor."""
    plain = tensor.is_cpu and tensor.layout is torch.strided
    return plain and tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg()


def memory_of(tensor: torch.Tensor) -> memoryview:
    """Like `view`, but without checking that the tensor is viewable."""
    size = tensor.nbytes
    if size == 0:
        return memoryview(b"")
    memory = _Memory.from_address(tensor.data_ptr())
    memory.owner = tensor.untyped_storage()  # type: ignore[attr-defined]
    return memoryview(memory).cast("B")[:size]


def address_of(data: memoryview) -> int:
    """Return the address of a writable buffer, or 0 if it is empty."""
    return ctypes.addressof(ctypes.c_char.from_buffer(data)) if len(data) else 0


def host_memory(address: int, size_bytes: int) -> memoryview:
    """Return a view of host memory. The caller keeps the memory alive."""
    return _ADDRESS_SPACE[address - 1 : address - 1 + size_bytes] if size_bytes else memoryview(b"")


def host_blocks(addresses: Iterable[int], sizes_bytes: Iterable[int]) -> list[memoryview]:
    """Return the `host_memory` of many blocks."""
    starts = list(map(operator.sub, addresses, repeat(1)))
    stops = map(operator.add, starts, sizes_bytes)
    return list(map(_ADDRESS_SPACE.__getitem__, map(slice, starts, stops)))


def readable_bytes(address: int, size_bytes: int) -> bytes:
    """Return a few bytes at any address, or none if they are not all mapped.

    A system call fails at unmapped memory, where a direct read would crash.
    """
    reader, writer = os.pipe()
    try:
        is_whole = os.write(writer, host_memory(address, size_bytes)) == size_bytes
        return os.read(reader, size_bytes) if is_whole else b""
    except OSError:
        return b""
    finally:
        os.close(reader)
        os.close(writer)
