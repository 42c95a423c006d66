"""Divide a shard into groups of similar size. A group is the unit of snapshots and of the gradient log."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, repeat

from torch import Tensor

from keepstep.worker.mirror.replay import is_elementwise
from keepstep.worker.mirror.shard.shard import Shard, ShardContents, flat
from keepstep.worker.mirror.sizing import SLOTS
from keepstep.worker.mirror.transport.entries import TensorPart

_ROLLING_BYTES = 32 << 20  # of parameters per group; their optimizer state comes on top
_MINOR_PARTS = 32  # tensors of up to 1/32 of the trained bytes may get groups of their own
_CONSTANT_BYTES = 8 << 20  # a change to an untrained tensor resends its whole group
_CUT_BYTES = 16  # tensors are cut at multiples of this, or a GPU would pack them without vector loads


@dataclass(frozen=True, slots=True)
class ElementRange:
    """A range of a tensor's elements, in row-major order."""

    name: str
    start: int
    stop: int


class MirrorLayout:
    """The groups of a shard. Trained parameters come first, in order, so backward completes groups one by one.

    A tensor is split only if its optimizers update each element independently.
    """

    def __init__(self, shard: Shard, contents: ShardContents) -> None:
        self.signature = signature_of(shard, contents)
        whole = {
            name
            for owner, names in shard.parameters.items()
            if not (is_elementwise(shard.optimizers[owner]) or owner in shard.wrappers)
            for name in names
        }
        self.trained = frozenset(shard.trained())
        trained = {name: tensor for name, tensor in contents.tensors.items() if name in self.trained}
        others = {name: tensor for name, tensor in contents.tensors.items() if name not in self.trained}
        # ZeRO's group of biases is updated between commit points, and must not take a large one's bases along.
        minor_bytes = sum(tensor.nbytes for tensor in trained.values()) // _MINOR_PARTS if shard.owned else -1
        self.groups: list[list[ElementRange]] = []
        for is_minor in (False, True):
            alike = {
                name: tensor for name, tensor in trained.items() if (tensor.nbytes <= minor_bytes) == is_minor
            }
            self.groups += _divide(alike, whole, SLOTS * _count(alike, SLOTS * _ROLLING_BYTES))
        self.groups += _divide(others, whole, _count(others, _CONSTANT_BYTES))
        self._elements = {name: tensor.numel() for name, tensor in contents.tensors.items()}
        self._groups_of: dict[str, list[int]] = {name: [] for name in contents.tensors}
        for number, group in enumerate(self.groups):
            for piece in group:
                self._groups_of[piece.name].append(number)
        self.digest = hashlib.blake2b(repr(self.groups).encode(), digest_size=8).hexdigest()

    def groups_of(self, names: Iterable[str]) -> set[int]:
        """Return the groups that hold pieces of these tensors. Other names are ignored."""
        return set(chain.from_iterable(map(self._groups_of.get, names, repeat(()))))

    def scaled(self, piece: ElementRange, size: int) -> ElementRange:
        """Return the part of `size` units that goes with a piece of a tensor.

        A gradient is cut in this way, because it has another size than its parameter if it has other placements.
        """
        if not (elements := self._elements[piece.name]):
            return ElementRange(piece.name, 0, size)
        return ElementRange(piece.name, piece.start * size // elements, piece.stop * size // elements)

    def share(self, group: int, sizes: Mapping[str, int]) -> int:
        """Return a group's share of `sizes`, which are given per tensor."""
        parts = (self.scaled(piece, sizes.get(piece.name, 0)) for piece in self.groups[group])
        return sum(part.stop - part.start for part in parts)

    def base_parts(self, group: int, contents: ShardContents) -> Iterator[TensorPart]:
        """Yield a group's share of parameters and optimizer state."""
        for piece in self.groups[group]:
            elements = contents.tensors[piece.name].numel()
            for address, tensor in contents.bulk(piece.name):
                # `swap_tensors` refuses a tensor that has views, but those of `.data` do not count.
                if tensor.numel() == elements:
                    yield TensorPart(address, piece.start, flat(tensor.data)[piece.start : piece.stop])
                elif piece.start == 0:
                    yield TensorPart(address, 0, flat(tensor.data))


def signature_of(shard: Shard, contents: ShardContents) -> tuple[object, ...]:
    """Return a value that stays equal for as long as a layout fits the shard."""
    return (
        [(name, tensor.shape, tensor.dtype) for name, tensor in contents.tensors.items()],
        [(type(shard.optimizers[owner]), names) for owner, names in shard.parameters.items()],
    )


def _count(tensors: Mapping[str, Tensor], limit_bytes: int) -> int:
    return max(1, -(-sum(tensor.nbytes for tensor in tensors.values()) // limit_bytes))


def _divide(tensors: Mapping[str, Tensor], whole: set[str], count: int) -> list[list[ElementRange]]:
    """Lay the tensors end to end and cut them into `count` groups. Empty groups are omitted."""
    size_bytes = max(1, -(-sum(tensor.nbytes for tensor in tensors.values()) // count))
    groups: dict[int, list[ElementRange]] = {}
    offset = 0
    for name, tensor in tensors.items():
        start, elements, width = 0, tensor.numel(), tensor.element_size()
        while True:
            number, used = divmod(offset, size_bytes)
            room_bytes = size_bytes - used
            room_bytes += -room_bytes % _CUT_BYTES
            stop = elements if name in whole else min(elements, start + room_bytes // width)
            groups.setdefault(min(number, count - 1), []).append(ElementRange(name, start, stop))
            offset += (stop - start) * width
            if (start := stop) == elements:
                break
    return list(groups.values())
