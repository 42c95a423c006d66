"""Tensor digests, for comparing ranks and runs without transferring the data.

CPU tensors are hashed in full. CUDA tensors are reduced to a checksum on the device, and only that is hashed,
so digests are comparable only between tensors on the same type of device.
"""

from __future__ import annotations

import ctypes
import hashlib
from collections.abc import Mapping

import torch
from torch import Tensor

from keepstep.worker.tensors.checksums import checksums, is_plain
from keepstep.worker.tensors.tensors import local_part

_DIGEST_BYTES = 16
_CHUNK_BYTES = 64 << 20  # limits the size of each copy from a device


def digest(tensor: Tensor) -> str:
    """Return a hash (32 hex characters) of the dtype, local shape and local bytes in logical order."""
    return digests({"": tensor})[""]


def device_checksums(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """Return checksums of the plain CUDA tensors in `tensors`, using one small device-to-host copy."""
    on_device = {name: tensor for name, tensor in tensors.items() if tensor.is_cuda and is_plain(tensor)}
    return checksums({name: tensor.resolve_conj().resolve_neg() for name, tensor in on_device.items()})


def _digest(part: Tensor, checksum: int | None) -> str:
    hasher = hashlib.blake2b(f"{part.dtype} {tuple(part.shape)} ".encode(), digest_size=_DIGEST_BYTES)
    if checksum is not None:
        hasher.update(f"checksum {checksum}".encode())
        return hasher.hexdigest()
    flat = part.reshape(-1) if part.is_contiguous() else part.contiguous().reshape(-1)
    for chunk in flat.split(max(1, _CHUNK_BYTES // max(1, flat.element_size()))) if flat.numel() else ():
        _add_bytes(hasher, chunk)
    return hasher.hexdigest()


def _add_bytes(hasher: hashlib.blake2b, flat: Tensor) -> None:
    """Hash the memory of a flat tensor. A CPU tensor is not copied."""
    host = flat.to("cpu").resolve_conj().resolve_neg()
    size_bytes = host.numel() * host.element_size()
    hasher.update((ctypes.c_char * size_bytes).from_address(host.data_ptr()))


def digests(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Return the `digest` of each tensor."""
    with torch.no_grad():
        parts = {name: local_part(tensor) for name, tensor in tensors.items()}
        sums = device_checksums(parts)
        return {name: _digest(part, sums.get(name)) for name, part in parts.items()}


def combine_digests(digests_: Mapping[str, str]) -> str:
    """Combine named digests into one that does not depend on their order."""
    hasher = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    for name in sorted(digests_):
        hasher.update(f"{name}={digests_[name]}\n".encode())
    return hasher.hexdigest()
