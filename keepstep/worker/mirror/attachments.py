"""Attachments: immutable bytes that a step needs besides its shard, named by their checksum.

Transparent mode attaches the tensors that are too large for a snapshot. One that does not change is sent only once.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from keepstep.worker.mirror import entries
from keepstep.worker.mirror.client import MirrorError, MirrorReader
from keepstep.worker.mirror.entries import TensorPart
from keepstep.worker.mirror.uplink import Uplink

_PIECE_BYTES = 64 << 20


def _pieces(name: str, data: Tensor) -> Iterator[tuple[str, Tensor]]:
    return ((f"{name}+{index}", piece) for index, piece in enumerate(data.split(_PIECE_BYTES)))


def send_attachments(uplink: Uplink, attachments: Mapping[str, Tensor]) -> tuple[str, ...]:
    """Queue those of the flat uint8 tensors that the mirror lacks, and return the keys of all."""
    pieces = {key: piece for name, data in attachments.items() for key, piece in _pieces(name, data)}
    for key, piece in pieces.items():
        if not uplink.holds(key):
            uplink.put_parts([TensorPart(("", "", ""), 0, piece)], key=key)
    return tuple(pieces)


def read_attachment(reader: MirrorReader, name: str, into: Tensor) -> None:
    """Fill a flat uint8 tensor with an attachment of its size. Raises MirrorError."""
    for key, piece in _pieces(name, into):
        data = reader.read(key)
        try:
            (part,) = entries.parse(torch.frombuffer(data, dtype=torch.uint8), data, piece.device)
            piece.copy_(part.values)
        except (ValueError, RuntimeError) as error:
            raise MirrorError(
                f"the entry {key} of the mirror on {reader.node} is malformed", corrupt=True
            ) from error
