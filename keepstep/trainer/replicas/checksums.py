"""64-bit tensor checksums, reduced on each tensor's device and equal on every device.

A tensor's bytes are laid out as rows of 64-bit words and summed by column; the column sums are then mixed and
added with distinct odd weights. Any change within one word changes the result. This detects faults, not forgery.
"""

from __future__ import annotations

import functools
import random
import struct
from collections.abc import Mapping

import torch
from torch import Tensor

from keepstep.trainer.state.tensor_bytes import device_bytes

_COLUMNS = 509  # prime, so that faults at power-of-two strides fall into different columns
_ROW_BYTES = 8 * _COLUMNS
_CHUNK_BYTES = 16384 * _ROW_BYTES  # bounds the copy of an unaligned tensor


def is_plain(tensor: Tensor) -> bool:
    """Return whether the bytes can be read directly, unlike those of sparse, meta or quantized tensors."""
    return (
        type(tensor) is Tensor
        and tensor.layout is torch.strided
        and not (tensor.is_meta or tensor.is_quantized)
    )


def as_bytes(tensor: Tensor) -> Tensor:
    """Return a flat uint8 view of a contiguous tensor, or a flat uint8 copy of any other."""
    return tensor.contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def checksums(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """Checksum plain, detached tensors with one device-to-host copy per device."""
    by_device: dict[torch.device, list[str]] = {}
    for name, tensor in tensors.items():
        by_device.setdefault(tensor.device, []).append(name)
    found: dict[str, int] = {}
    for device, names in by_device.items():
        rows = torch.zeros(len(names), _ROW_BYTES, dtype=torch.uint8, device=device)
        for name, row in zip(names, rows.unbind(), strict=True):
            _sum_columns(as_bytes(tensors[name]), row)
        sums = rows.view(torch.int64)
        sums ^= (sums >> 31) & ((1 << 33) - 1)  # otherwise two flipped sign bits would cancel
        found.update(zip(names, _to_integers(sums.mul_(_weights(device)).sum(1)), strict=True))
    return found


def _to_integers(values: Tensor) -> list[int]:
    if not values.is_cuda:
        return values.tolist()
    [data] = device_bytes([values])  # between steps, this copy also fetches what the record needs
    return list(struct.unpack(f"={values.numel()}q", data))


def _sum_columns(data: Tensor, row: Tensor) -> None:
    size = data.numel()
    tail = size % _ROW_BYTES
    row[:tail] = data[size - tail :]
    for start in range(0, size - tail, _CHUNK_BYTES):
        chunk = data[start : min(start + _CHUNK_BYTES, size - tail)]
        if chunk.storage_offset() % 8:
            chunk = chunk.clone()
        row.view(torch.int64).add_(chunk.view(torch.int64).view(-1, _COLUMNS).sum(0))


@functools.cache
def _weights(device: torch.device) -> Tensor:
    generator = random.Random(0)
    return torch.tensor([generator.getrandbits(63) | 1 for _ in range(_COLUMNS)], device=device)
