"""Checksums of named tensors, read with one copy to the host per device."""

from __future__ import annotations

import struct
from collections.abc import Mapping

import torch
from torch import Tensor

from keepstep.worker.tensors.tensor_bytes import device_bytes
from keepstep.worker.tensors.tensor_checksum import as_bytes, device_checksums

__all__ = ["as_bytes", "checksums", "is_plain"]


def is_plain(tensor: Tensor) -> bool:
    """Return whether the bytes can be read directly, unlike those of sparse, meta or quantized tensors."""
    return (
        type(tensor) is Tensor
        and tensor.layout is torch.strided
        and not (tensor.is_meta or tensor.is_quantized)
    )


def checksums(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """Checksum plain, detached tensors with one device-to-host copy per device."""
    by_device: dict[torch.device, list[str]] = {}
    for name, tensor in tensors.items():
        by_device.setdefault(tensor.device, []).append(name)
    found: dict[str, int] = {}
    for device, names in by_device.items():
        sums = device_checksums((tensors[name] for name in names), len(names), device)
        found.update(zip(names, _to_integers(sums), strict=True))
    return found


def _to_integers(values: Tensor) -> list[int]:
    if not values.is_cuda:
        return values.tolist()
    [data] = device_bytes([values])  # between steps, this copy also fetches what the record needs
    return list(struct.unpack(f"={values.numel()}q", data))
