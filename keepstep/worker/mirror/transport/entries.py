"""The byte format of entries that hold tensors: a length, a JSON list of parts, then each part's elements."""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from keepstep.worker.mirror.shard.shard import Address
from keepstep.worker.tensors.buffers import memory_of
from keepstep.worker.tensors.checksums import as_bytes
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


def header(parts: Sequence[TensorPart]) -> bytes:
    rows = [[*part.address, part.start, part.values.numel(), str(part.values.dtype)] for part in parts]
    text = json.dumps(rows, separators=(",", ":")).encode()
    text = text.ljust(_aligned(_LENGTH.size + len(text)) - _LENGTH.size)
    return _LENGTH.pack(len(text)) + text


def payload_bytes(parts: Sequence[TensorPart]) -> int:
    return sum([-(-part.values.nbytes // _ALIGNMENT) for part in parts]) * _ALIGNMENT


def common_dtype(parts: Sequence[TensorPart]) -> torch.dtype | None:
    """Return the dtype in which the parts can be handled as one tensor, without a view of each one's bytes."""
    dtypes = {part.values.dtype for part in parts}
    return dtypes.pop() if len(dtypes) == 1 and dtypes <= _USUAL_DTYPES else None


def placed(parts: Sequence[TensorPart], payload: Tensor) -> list[Tensor]:
    """Return the view of `payload`, a uint8 tensor, that holds each part."""
    if payload.numel() and (dtype := common_dtype(parts)) is not None:
        lengths = [part.values.numel() for part in parts]
        padded = [_aligned(length * dtype.itemsize) // dtype.itemsize for length in lengths]
        slots = payload[: sum(padded) * dtype.itemsize].view(dtype).split_with_sizes(padded)
        return [
            slot if slot.numel() == length else slot[:length]
            for slot, length in zip(slots, lengths, strict=True)
        ]
    views, offset = [], 0
    for part in parts:
        views.append(payload[offset : offset + part.values.nbytes].view(part.values.dtype))
        offset += _aligned(part.values.nbytes)
    return views


def pack(parts: Sequence[TensorPart], payload: Tensor) -> None:
    """Fill `payload` as `placed` divides it, in one operation. The padding has arbitrary bytes."""
    if (dtype := common_dtype(parts)) is None:
        torch.cat(payload_pieces(parts), out=payload)
        return
    pieces, padding = [], payload.new_empty(_ALIGNMENT, dtype=dtype)
    for part in parts:
        pieces.append(part.values)
        if gap_bytes := -part.values.nbytes % _ALIGNMENT:
            pieces.append(padding[: gap_bytes // dtype.itemsize])
    torch.cat(pieces, out=payload.view(dtype))


def payload_pieces(parts: Sequence[TensorPart]) -> list[Tensor]:
    """Return uint8 views of parts on one device, with padding between them. Together they are the payload."""
    pieces, padding = [], parts[0].values.new_empty(_ALIGNMENT, dtype=torch.uint8)
    for part in parts:
        if size := part.values.nbytes:
            pieces.append(as_bytes(part.values))
        if size % _ALIGNMENT:
            pieces.append(padding[: -size % _ALIGNMENT])
    return pieces


def parse(entry: Tensor) -> Iterator[TensorPart]:
    """Yield the parts of an entry, as views of its bytes on the host.

    Raises:
        ValueError: If the entry is malformed.
    """
    head = memory_of(entry)
    offset = _LENGTH.size + _LENGTH.unpack_from(head)[0]
    rows = json.loads(bytes(head[_LENGTH.size : offset]))
    for name, owner, key, start, elements, dtype_name in rows:
        dtype = dtype_named(dtype_name)
        size = elements * dtype.itemsize
        if start < 0 or size < 0 or offset + size > entry.numel():
            raise ValueError(f"a part of {name} exceeds its entry")
        yield TensorPart((name, owner, key), start, entry[offset : offset + size].view(dtype))
        offset += _aligned(size)


def _aligned(size: int) -> int:
    return size + -size % _ALIGNMENT
