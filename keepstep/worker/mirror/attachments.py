"""Attachments: immutable bytes that a step needs besides its shard, named by their checksum.

Transparent mode attaches the tensors that are too large for a snapshot. One that does not change is sent only once.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from torch import Tensor

from keepstep.worker.mirror.transport import entries
from keepstep.worker.mirror.transport.client import MirrorError, MirrorReader
from keepstep.worker.mirror.transport.entries import TensorPart
from keepstep.worker.mirror.transport.reader import EntryPipeline
from keepstep.worker.mirror.transport.uplink import Uplink

_PIECE_BYTES = 64 << 20


class AttachmentCost:
    """The most that attachments have taken in one step.

    Attributes:
        traffic_bytes: Of those that were new. The first step, which also sends the constant ones, does not count.
    """

    def __init__(self) -> None:
        self.memory_bytes = self.traffic_bytes = 0
        self._previous: set[str] | None = None

    def note(self, attachments: Mapping[str, Tensor]) -> None:
        """Account for a step."""
        new = () if self._previous is None else attachments.keys() - self._previous
        self.traffic_bytes = max(self.traffic_bytes, sum(attachments[name].nbytes for name in new))
        self.memory_bytes = max(self.memory_bytes, sum(data.nbytes for data in attachments.values()))
        self._previous = set(attachments)


def _pieces(name: str, data: Tensor) -> Iterator[tuple[str, Tensor]]:
    return ((f"{name}+{index}", piece) for index, piece in enumerate(data.split(_PIECE_BYTES)))


def send_attachments(uplink: Uplink, attachments: Mapping[str, Tensor]) -> tuple[str, ...]:
    """Queue those of the flat uint8 tensors that the mirror lacks, and return the keys of all."""
    pieces = {key: piece for name, data in attachments.items() for key, piece in _pieces(name, data)}
    for key, piece in pieces.items():
        if not uplink.holds(key):
            uplink.put_parts([TensorPart(("", "", ""), 0, piece)], key=key)
    return tuple(pieces)


def has_attachment(reader: MirrorReader, name: str) -> bool:
    return f"{name}+0" in reader.entries


def read_attachment(reader: MirrorReader, name: str, into: Tensor) -> None:
    """Fill a flat uint8 tensor with an attachment of its size. Raises MirrorError."""
    pieces = dict(_pieces(name, into))
    unfilled = iter(pieces.items())

    def fill(entry: Tensor) -> None:
        key, piece = next(unfilled)
        try:
            (part,) = entries.parse(entry)
            piece.copy_(part.values)
        except (ValueError, RuntimeError) as error:
            raise MirrorError(
                f"the entry {key} of the mirror on {reader.node} is malformed", corrupt=True
            ) from error

    EntryPipeline(reader).read_each(list(pieces), fill)
