"""Seeded tensors of awkward sizes, dtypes, alignments and strides, and their checksums by the definition."""

from __future__ import annotations

import ctypes
import random
import struct

import torch
from torch import Tensor

from keepstep.worker.tensors.checksums import ROW_BYTES

DTYPES = (torch.float32, torch.bfloat16, torch.float64, torch.int64, torch.uint8, torch.complex128)
_MASK = (1 << 64) - 1


def random_bytes(chooser: random.Random, size_bytes: int) -> Tensor:
    return torch.frombuffer(bytearray(chooser.randbytes(size_bytes + 1)), dtype=torch.uint8)[:size_bytes]


def random_tensors(seed: int, count: int, large_bytes: int, device: str = "cpu") -> list[Tensor]:
    """Return the same values on every device. Sizes repeat, and some tensors share their memory."""
    chooser = random.Random(seed)
    sizes = [0, 16, ROW_BYTES - 8, 2 * ROW_BYTES, 40_000, large_bytes, large_bytes + 48]
    sizes.append(large_bytes // ROW_BYTES * 2 * ROW_BYTES)
    tensors: list[Tensor] = []
    while len(tensors) < count:
        dtype = chooser.choice(DTYPES)
        elements = chooser.choice(sizes) // dtype.itemsize + chooser.choice((0, 0, 0, 1, 3))
        offset = chooser.choice((0, 0, 0, 1, 8))
        memory = random_bytes(chooser, (offset + elements) * dtype.itemsize).to(device, copy=True)
        tensor = memory.view(dtype)[offset:] if memory.numel() else memory.new_empty(0, dtype=dtype)
        matrix = tensor[: elements // 4 * 4].view(elements // 4, 4)
        tensors += chooser.choice(
            ([tensor], [tensor], [matrix], [matrix.t()], [tensor[::2]], [tensor, tensor], tensor.chunk(2))
        )
    return tensors[:count]


def defined_checksum(tensor: Tensor) -> int:
    """Return the checksum with Python's integers. It shares no code with the product."""
    copy = tensor.cpu().clone(memory_format=torch.contiguous_format)
    data = ctypes.string_at(copy.data_ptr(), copy.nbytes)
    data += bytes(-len(data) % ROW_BYTES)
    words = struct.unpack(f"={len(data) // 8}Q", data)
    columns = ROW_BYTES // 8
    generator = random.Random(0)
    total = 0
    for column in range(columns):
        column_sum = sum(words[column::columns]) & _MASK
        total += (column_sum ^ column_sum >> 31) * (generator.getrandbits(63) | 1)
    return int.from_bytes((total & _MASK).to_bytes(8), signed=True)
