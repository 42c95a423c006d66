"""Fingerprints of parameters with their optimizer state, from checksums of every byte.

They detect changes that the gradient log does not explain, and verify replays. Version counters would miss
writes through `.data`, and samples would miss small ones.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from keepstep.worker.mirror.shard import Codec, ShardContents
from keepstep.worker.tensors.buffers import host_memory
from keepstep.worker.tensors.checksums import device_checksums

_SMALL_BYTES = 32 << 10  # up to this size, a CRC is faster than calling operators

Fingerprints = dict[str, str]  # by tensor name, or by `own_name` of an optimizer


class Checksums:
    """Checksums that are enqueued on the tensors' devices. Only `read` waits, once per device."""

    def __init__(self, tensors: Sequence[Tensor], transform: Callable[[int], Tensor] | None = None) -> None:
        """With `transform`, checksum `transform(index)` in place of each tensor, one at a time."""
        self._values: list[int] = [0] * len(tensors)
        by_device: dict[torch.device, list[int]] = {}
        for index, tensor in enumerate(tensors):
            if tensor.is_cpu and (size_bytes := tensor.nbytes) <= _SMALL_BYTES:
                small = (tensor if transform is None else transform(index)).contiguous()
                self._values[index] = zlib.crc32(host_memory(small.data_ptr(), size_bytes))
            else:
                by_device.setdefault(tensor.device, []).append(index)
        self._pending = [
            (indices, device_checksums(map(transform or tensors.__getitem__, indices), len(indices), device))
            for device, indices in by_device.items()
        ]

    def read(self) -> list[int]:
        while self._pending:
            indices, sums = self._pending.pop()
            for index, value in zip(indices, sums.tolist(), strict=True):
                self._values[index] = value
        return self._values


class PendingFingerprints:
    """Fingerprints of `names` and of the own state of `owners`, as of now; by default of all contents."""

    def __init__(
        self,
        contents: ShardContents,
        codec: Codec,
        names: Iterable[str] | None = None,
        owners: Iterable[str] | None = None,
    ) -> None:
        tensors: list[Tensor] = []
        self._described: dict[str, tuple[list[Any], int, int]] = {}
        for name in contents.tensors if names is None else names:
            first = len(tensors)
            values: list[tuple[str, str, Any]] = [("", "", contents.tensors[name])]
            for owner, state in sorted(contents.states[name].items()):
                values += [(owner, key, state[key]) for key in sorted(state)]
            # `ShardContents` has no subclasses of Tensor.
            tensors += [value for _, _, value in values if type(value) is Tensor]
            facts = [
                (
                    owner,
                    key,
                    *((value.dtype, value.numel()) if type(value) is Tensor else (codec.encode(value), 0)),
                )
                for owner, key, value in values
            ]
            self._described[name] = (facts, first, len(tensors))
        for owner in contents.attributes if owners is None else owners:
            shared = codec.encode(contents.shared[owner]) if contents.shared[owner] else b""
            self._described[own_name(owner)] = ([sorted(contents.attributes[owner].items()), shared], 0, 0)
        self._checksums = Checksums(tensors)

    def read(self) -> Fingerprints:
        sums = self._checksums.read()
        return {name: _hash((facts, sums[a:b])) for name, (facts, a, b) in self._described.items()}


def own_name(owner: str) -> str:
    """Return the name for an optimizer's attributes and its state that belongs to no parameter."""
    return f"the attributes of {owner}"


def differences(expected: Mapping[str, str], found: Mapping[str, str]) -> list[str]:
    """Return the names in `found` whose fingerprints are not the expected ones."""
    return [name for name, value in found.items() if expected.get(name) != value]


def digest(fingerprints: Mapping[str, str]) -> str:
    return _hash(sorted(fingerprints.items()))


def digest_of(contents: ShardContents, codec: Codec) -> str:
    """Return the digest of all fingerprints, as of now."""
    return digest(PendingFingerprints(contents, codec).read())


def _hash(value: object) -> str:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).hexdigest()
