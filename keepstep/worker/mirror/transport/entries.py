"""The byte format of entries that hold tensors: a length, a JSON list of parts, then each part's elements."""

from __future__ import annotations

import functools
import json
import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor

from keepstep.worker.mirror.shard.shard import Address
from keepstep.worker.tensors.buffers import memory_of
from keepstep.worker.tensors.checksums import as_bytes, zero_padding
from keepstep.worker.tensors.tensors import dtype_named

_LENGTH = struct.Struct("<I")
_ALIGNMENT = 16  # the widest dtype
_USUAL_DTYPES = frozenset({torch.float32, torch.bfloat16, torch.float16})  # `cat` is fast for these


@dataclass(frozen=True, slots=True)
class TensorPart:
    """Consecutive elements of a tensor, beginning at element `start`."""

    address: Address
    start: int
    values: Tensor  # flat and contiguous


@dataclass(frozen=True, slots=True)
class EntryFormat:
    """All that an entry derives from its parts, other than their elements. It can be reused from step to step.

    Attributes:
        sizes: The bytes of each part.
        offsets: Where each part begins in the payload, which follows the header.
        gaps: The position of each part that padding follows, with the bytes of that padding.
        dtype: That in which the parts can be handled as one tensor, without a view of each one's bytes, if any.
        device: That of all parts, if they share one.
    """

    header: bytes
    sizes: tuple[int, ...]
    offsets: tuple[int, ...]
    gaps: tuple[tuple[int, int], ...]
    payload_bytes: int
    dtype: torch.dtype | None
    device: torch.device | None

    @classmethod
    def of(cls, parts: Sequence[TensorPart]) -> EntryFormat:
        rows = [[*part.address, part.start, part.values.numel(), str(part.values.dtype)] for part in parts]
        text = json.dumps(rows, separators=(",", ":")).encode()
        text = text.ljust(_aligned(_LENGTH.size + len(text)) - _LENGTH.size)
        sizes = tuple(part.values.nbytes for part in parts)
        *offsets, payload_bytes = accumulate(map(_aligned, sizes), initial=0)
        dtypes = {part.values.dtype for part in parts}
        devices = {part.values.device for part in parts}
        return cls(
            header=_LENGTH.pack(len(text)) + text,
            sizes=sizes,
            offsets=tuple(offsets),
            gaps=tuple((at, -size % _ALIGNMENT) for at, size in enumerate(sizes) if size % _ALIGNMENT),
            payload_bytes=payload_bytes,
            dtype=dtypes.pop() if len(dtypes) == 1 and dtypes <= _USUAL_DTYPES else None,
            device=devices.pop() if len(devices) == 1 else None,
        )

    @property
    def gpu(self) -> torch.device | None:
        """The GPU that holds all parts, if there is one."""
        return self.device if self.device is not None and self.device.type == "cuda" else None

    @property
    def is_on_host(self) -> bool:
        return not self.sizes or (self.device is not None and self.device.type == "cpu")

    def padded(self, values: Sequence[Tensor], padding: Callable[[Tensor, int], Tensor]) -> list[Tensor]:
        """Return the parts' values, with the result of `padding(part, size_bytes)` in each gap."""
        pieces = list(values)
        for position, size_bytes in reversed(self.gaps):
            pieces.insert(position + 1, padding(values[position], size_bytes))
        return pieces


class EntryTensors:
    """The parts of an entry. It can be sent repeatedly, for as long as only their elements change.

    Attributes:
        values: The flat, contiguous elements of each part.
    """

    def __init__(self, entry_format: EntryFormat, values: list[Tensor]) -> None:
        self.format = entry_format
        self.values = values

    @classmethod
    def of(cls, parts: Sequence[TensorPart]) -> EntryTensors:
        return cls(EntryFormat.of(parts), [part.values for part in parts])

    @functools.cached_property
    def has_plain_bytes(self) -> bool:
        """Whether the memory holds the elements themselves, and not their conjugates or negatives."""
        return not (any(map(Tensor.is_conj, self.values)) or any(map(Tensor.is_neg, self.values)))

    @functools.cached_property
    def byte_pieces(self) -> list[Tensor]:
        """Views of parts on one device as uint8, with zeros between them. Together they are the payload."""
        pieces = self.format.padded(list(map(as_bytes, self.values)), zero_padding)
        return [piece for piece in pieces if piece.numel()]

    @functools.cached_property
    def _typed_pieces(self) -> list[Tensor]:
        return self.format.padded(self.values, zero_padding)

    def pack(self, payload: Tensor) -> None:
        """Fill a uint8 tensor on the parts' device with the payload, in one operation."""
        if (dtype := self.format.dtype) is None:
            torch.cat(self.byte_pieces, out=payload)
        else:
            torch.cat(self._typed_pieces, out=payload.view(dtype))

    def placed(self, payload: Tensor) -> list[Tensor]:
        """Return the view of `payload`, a uint8 tensor, that holds each part."""
        return [
            payload[offset : offset + values.nbytes].view(values.dtype)
            for offset, values in zip(self.format.offsets, self.values, strict=True)
        ]


def read_header(data: bytes | memoryview) -> tuple[list[list[Any]], int]:
    """Return the rows that describe an entry's parts, and the offset of its payload."""
    offset = _LENGTH.size + _LENGTH.unpack_from(data)[0]
    return json.loads(bytes(data[_LENGTH.size : offset])), offset


def parse(entry: Tensor) -> Iterator[TensorPart]:
    """Yield the parts of an entry, as views of its bytes on the host.

    Raises:
        ValueError: If the entry is malformed.
    """
    rows, offset = read_header(memory_of(entry))
    for name, owner, key, start, elements, dtype_name in rows:
        dtype = dtype_named(dtype_name)
        size = elements * dtype.itemsize
        if start < 0 or size < 0 or offset + size > entry.numel():
            raise ValueError(f"a part of {name} exceeds its entry")
        yield TensorPart((name, owner, key), start, entry[offset : offset + size].view(dtype))
        offset += _aligned(size)


def _aligned(size: int) -> int:
    return size + -size % _ALIGNMENT
