"""64-bit tensor checksums, reduced on the tensors' device and equal on every device.

A tensor's bytes are laid out as rows of 64-bit words and summed by column; the column sums are then mixed and
added with distinct odd weights. Any change within one word changes the result. This detects faults, not forgery.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Iterable

import torch
from torch import Tensor

_COLUMNS = 509  # prime, so that faults at power-of-two strides fall into different columns
_ROW_BYTES = 8 * _COLUMNS
_BLOCK_ROWS = 16  # a CPU sums this many rows at the speed of its memory, and more at half of it
_CHUNK_BYTES = 16384 * _ROW_BYTES  # bounds the copy of an unaligned tensor


def as_bytes(tensor: Tensor) -> Tensor:
    """Return a flat uint8 view of a contiguous tensor, or a flat uint8 copy of any other."""
    return tensor.contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def device_checksums(tensors: Iterable[Tensor], count: int, device: torch.device) -> Tensor:
    """Return the checksums of `count` plain tensors on `device`, as a tensor there. The host does not wait."""
    rows = torch.zeros(count, _ROW_BYTES, dtype=torch.uint8, device=device)
    for tensor, row in zip(tensors, rows.unbind(), strict=True):
        _sum_columns(as_bytes(tensor), row)
    sums = rows.view(torch.int64)
    sums ^= (sums >> 31) & ((1 << 33) - 1)  # otherwise two flipped sign bits would cancel
    return sums.mul_(_weights(device)).sum(1)


def _sum_columns(data: Tensor, row: Tensor) -> None:
    size = data.numel()
    if size < _ROW_BYTES:
        row[:size] = data
        return
    if tail := size % _ROW_BYTES:
        row[:tail] = data[size - tail :]
    sums = row.view(torch.int64)
    for start in range(0, size - tail, _CHUNK_BYTES):
        chunk = data[start : min(start + _CHUNK_BYTES, size - tail)]
        if chunk.storage_offset() % 8:
            chunk = chunk.clone()
        words = chunk.view(torch.int64).view(-1, _COLUMNS)
        if words.is_cpu and (rows := words.shape[0] // _BLOCK_ROWS * _BLOCK_ROWS) > _BLOCK_ROWS:
            blocks = words[:rows].view(-1, _BLOCK_ROWS, _COLUMNS).sum(1)
            words = torch.cat((blocks, words[rows:]))
        sums.add_(words.sum(0))


@functools.cache
def _weights(device: torch.device) -> Tensor:
    generator = random.Random(0)
    return torch.tensor([generator.getrandbits(63) | 1 for _ in range(_COLUMNS)], device=device)
