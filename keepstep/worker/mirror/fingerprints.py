"""Fingerprints of parameters with their optimizer state, from checksums of every byte.

They detect changes that the gradient log does not explain, and verify replays. Version counters would miss
writes through `.data`, and samples would miss small ones.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from keepstep.worker.mirror.host_copies import HostCopy
from keepstep.worker.mirror.shard.shard import Codec, ShardContents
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
        self._indices = list(by_device.values())
        self.copies = [
            HostCopy(device_checksums(map(transform or tensors.__getitem__, indices), len(indices), device))
            for device, indices in by_device.items()
        ]

    def read(self) -> list[int]:
        for indices, sums in zip(self._indices, self.copies, strict=True):
            for index, value in zip(indices, sums.read().tolist(), strict=True):
                self._values[index] = value
        return self._values


class _Subject(NamedTuple):
    """The inputs of one fingerprint."""

    name: str
    facts: str  # the `repr` of all but the tensors' elements
    tensors: slice  # their positions among all checksums


class PendingFingerprints:
    """Fingerprints whose checksums may still be on a GPU. It keeps none of the tensors alive."""

    def __init__(
        self, subjects: list[_Subject], sums: list[int], positions: list[int], rest: Checksums
    ) -> None:
        """`rest` has the values that belong at these `positions` of `sums`."""
        self._subjects = subjects
        self._sums = sums
        self._positions = positions
        self._rest = rest
        self._found: Fingerprints | None = None
        self.copies = rest.copies

    def read(self) -> Fingerprints:
        if self._found is None:
            sums = self._sums
            for position, value in zip(self._positions, self._rest.read(), strict=True):
                sums[position] = value
            # Checkpoints store fingerprints, so this text must stay the same.
            self._found = {
                name: _hash(f"({facts}, {sums[tensors]})") for name, facts, tensors in self._subjects
            }
        return dict(self._found)


class Fingerprinter:
    """Takes fingerprints of `names` and of the own state of `owners`; by default of all contents.

    It holds the addresses of tensors, so it must not be used after anything but their elements has changed.
    """

    def __init__(
        self,
        contents: ShardContents,
        codec: Codec,
        names: Iterable[str] | None = None,
        owners: Iterable[str] | None = None,
    ) -> None:
        self._tensors: list[Tensor] = []
        self._subjects: list[_Subject] = []
        for name in contents.tensors if names is None else names:
            self._add_parameter(name, contents, codec)
        for owner in contents.attributes if owners is None else owners:
            shared = codec.encode(contents.shared[owner]) if contents.shared[owner] else b""
            facts = [sorted(contents.attributes[owner].items()), shared]
            self._subjects.append(_Subject(own_name(owner), repr(facts), slice(0)))
        self._memory: list[memoryview | bytes] = []  # of each tensor that a CRC reads in place
        self._other_positions: list[int] = []
        for position, tensor in enumerate(self._tensors):
            if tensor.is_cpu and tensor.nbytes <= _SMALL_BYTES and tensor.is_contiguous():
                self._memory.append(host_memory(tensor.data_ptr(), tensor.nbytes))
            else:
                self._memory.append(b"")
                self._other_positions.append(position)

    def _add_parameter(self, name: str, contents: ShardContents, codec: Codec) -> None:
        first = len(self._tensors)
        values: list[tuple[str, str, Any]] = [("", "", contents.tensors[name])]
        for owner, state in sorted(contents.states[name].items()):
            values += [(owner, key, state[key]) for key in sorted(state)]
        facts: list[Any] = []
        for owner, key, value in values:
            if type(value) is Tensor:  # `ShardContents` has no subclasses of Tensor
                self._tensors.append(value)
                facts.append((owner, key, value.dtype, value.numel()))
            else:
                facts.append((owner, key, codec.encode(value), 0))
        self._subjects.append(_Subject(name, repr(facts), slice(first, len(self._tensors))))

    def take(self) -> PendingFingerprints:
        """Checksum every byte as of now, without waiting for a GPU."""
        rest = Checksums([self._tensors[position] for position in self._other_positions])
        sums = list(map(zlib.crc32, self._memory))
        return PendingFingerprints(self._subjects, sums, self._other_positions, rest)


def fingerprints_of(contents: ShardContents, codec: Codec) -> Fingerprints:
    """Return all fingerprints, as of now."""
    return Fingerprinter(contents, codec).take().read()


def own_name(owner: str) -> str:
    """Return the name for an optimizer's attributes and its state that belongs to no parameter."""
    return f"the attributes of {owner}"


def differences(expected: Mapping[str, str], found: Mapping[str, str]) -> list[str]:
    """Return the names in `found` whose fingerprints are not the expected ones."""
    return [name for name, value in found.items() if expected.get(name) != value]


def digest(fingerprints: Mapping[str, str]) -> str:
    return _hash(repr(sorted(fingerprints.items())))


def digest_of(contents: ShardContents, codec: Codec) -> str:
    """Return the digest of all fingerprints, as of now."""
    return digest(fingerprints_of(contents, codec))


def _hash(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()
