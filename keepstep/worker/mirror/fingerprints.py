"""Fingerprints of parameters with their optimizer state, from checksums of every byte.

They detect changes that the gradient log does not explain, and verify replays. Version counters would miss
writes through `.data`, and samples would miss small ones.
"""

from __future__ import annotations

import functools
import hashlib
import operator
import zlib
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor

from keepstep.worker.mirror.host_copies import HostCopy
from keepstep.worker.mirror.shard.shard import Codec, ShardContents
from keepstep.worker.tensors.buffers import host_memory
from keepstep.worker.tensors.checksums import ChecksumPlan

_SMALL_BYTES = 32 << 10  # up to this size, a CRC is faster than calling operators
_new_hash = functools.partial(hashlib.blake2b, digest_size=8)
_HEX_DIGEST = operator.methodcaller("hexdigest")

Fingerprints = dict[str, str]  # by tensor name, or by `own_name` of an optimizer


class Checksums:
    """Checksums that are enqueued on the tensors' devices. Only `read` waits, once per device.

    Args:
        places: Where each tensor's value is among `crcs`, followed by the values of all `copies`.
    """

    def __init__(self, crcs: list[int], copies: list[HostCopy], places: list[int]) -> None:
        self._crcs = crcs
        self._places = places
        self.copies = copies

    def read(self) -> list[int]:
        values = list(chain(self._crcs, *(copy.read().tolist() for copy in self.copies)))
        return list(map(values.__getitem__, self._places))


class Checksummer:
    """Takes the checksums of tensors on any devices.

    It holds their addresses, so it must not be used after anything but their elements has changed.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        contiguous: dict[int, Tensor] = {}  # these three are by position
        strided: dict[int, Tensor] = {}
        by_device: dict[torch.device, dict[int, Tensor]] = {}
        for position, tensor in enumerate(tensors):
            if tensor.is_cpu and tensor.nbytes <= _SMALL_BYTES:
                (contiguous if tensor.is_contiguous() else strided)[position] = tensor
            else:
                by_device.setdefault(tensor.device, {})[position] = tensor
        self._owners = list(contiguous.values())  # they keep `_memory` alive
        self._memory = [host_memory(tensor.data_ptr(), tensor.nbytes) for tensor in self._owners]
        self._strided = list(strided.values())
        self._plans = [ChecksumPlan(list(found.values()), device) for device, found in by_device.items()]
        order = list(chain(contiguous, strided, *by_device.values()))
        self._places = sorted(range(len(order)), key=order.__getitem__)

    def take(self) -> Checksums:
        """Checksum every byte as of now, without waiting for a GPU."""
        copies = [HostCopy(plan.run()) for plan in self._plans]
        crcs = list(map(zlib.crc32, self._memory))
        for tensor in map(Tensor.contiguous, self._strided):
            crcs.append(zlib.crc32(host_memory(tensor.data_ptr(), tensor.nbytes)))
        return Checksums(crcs, copies, self._places)


class _Subjects:
    """The inputs of some fingerprints, other than checksums. It refers to no tensor. Any thread may call `hashed`."""

    def __init__(self) -> None:
        self._names: list[str] = []
        self._facts: list[str] = []  # the `repr` of all but the tensors' elements
        self._positions: list[slice] = []  # of their tensors, among all checksums
        self._latest: tuple[list[int], Fingerprints] | None = None

    def add(self, name: str, facts: list[Any], positions: slice) -> None:
        self._names.append(name)
        self._facts.append(repr(facts))
        self._positions.append(positions)

    def hashed(self, sums: list[int]) -> Fingerprints:
        """Return the fingerprints for these checksums. Those before an update usually repeat those after the last."""
        latest = self._latest
        if latest is None or latest[0] != sums:
            # Checkpoints store fingerprints, so this text must stay the same.
            texts = map("({}, {})".format, self._facts, map(sums.__getitem__, self._positions))
            hashes = map(_HEX_DIGEST, map(_new_hash, map(str.encode, texts)))
            latest = self._latest = sums, dict(zip(self._names, hashes, strict=True))
        return latest[1]


class PendingFingerprints:
    """Fingerprints whose checksums may still be on a GPU. It keeps none of the tensors alive."""

    def __init__(self, subjects: _Subjects, sums: Checksums) -> None:
        self._subjects = subjects
        self._sums = sums
        self._found: Fingerprints | None = None
        self.copies = sums.copies

    def read(self) -> Fingerprints:
        if self._found is None:
            self._found = self._subjects.hashed(self._sums.read())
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
        self._subjects = _Subjects()
        for name in contents.tensors if names is None else names:
            self._add_parameter(name, contents, codec)
        for owner in contents.attributes if owners is None else owners:
            shared = codec.encode(contents.shared[owner]) if contents.shared[owner] else b""
            facts = [sorted(contents.attributes[owner].items()), shared]
            self._subjects.add(own_name(owner), facts, slice(0))
        self._checksummer = Checksummer(self._tensors)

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
        self._subjects.add(name, facts, slice(first, len(self._tensors)))

    def take(self) -> PendingFingerprints:
        """Checksum every byte as of now, without waiting for a GPU."""
        return PendingFingerprints(self._subjects, self._checksummer.take())


def fingerprints_of(contents: ShardContents, codec: Codec) -> Fingerprints:
    """Return all fingerprints, as of now."""
    return Fingerprinter(contents, codec).take().read()


def own_name(owner: str) -> str:
    """Return the name for an optimizer's attributes and its state that belongs to no parameter."""
    return f"the attributes of {owner}"


def differences(expected: Mapping[str, str], found: Mapping[str, str]) -> list[str]:
    """Return the names in `found` whose fingerprints are not the expected ones."""
    if expected == found:
        return []
    return [name for name, value in found.items() if expected.get(name) != value]


def digest(fingerprints: Mapping[str, str]) -> str:
    return _new_hash(repr(sorted(fingerprints.items())).encode()).hexdigest()


def digest_of(contents: ShardContents, codec: Codec) -> str:
    """Return the digest of all fingerprints, as of now."""
    return digest(fingerprints_of(contents, codec))
