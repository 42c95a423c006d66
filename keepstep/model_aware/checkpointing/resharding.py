"""Assemble a rank's tensors from the shards that a job of another world size has saved."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from torch import Tensor

from keepstep.checkpoint.pieces import ShardPosition, locate
from keepstep.checkpoint.reader import PartReader
from keepstep.errors import UsageError
from keepstep.model_aware.checkpointing.capture import model_tensors
from keepstep.model_aware.checkpointing.optimizer_state import owned_parameters, state_name
from keepstep.model_aware.checkpointing.saved_state import SavedRankState, StateTensor
from keepstep.model_aware.state.gradients import SUFFIX
from keepstep.model_aware.state.optimizers import Shape
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.mirror.distribution import distribution_of
from keepstep.worker.tensors.tensors import local_part
from keepstep.worker.tensors.zero import is_zero

NOT_DATA_PARALLEL = (
    "as with pipeline stages or experts, so it cannot be divided among another number of ranks"
)

Sizes = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class _Block:
    """A rectangular part of a tensor whose whole shape is `size`."""

    size: Sizes
    offsets: Sizes
    shape: Sizes

    @classmethod
    def at(cls, position: ShardPosition | None, shape: Sizes) -> _Block:
        if position is None:
            return cls(shape, (0,) * len(shape), shape)
        return cls(position.size, position.offsets, shape)

    def overlap(self, other: _Block) -> tuple[slice, ...]:
        """Return the indices, within this block, of the elements that `other` has too."""
        bounds = zip(self.offsets, self.shape, other.offsets, other.shape, strict=True)
        return tuple(
            slice(max(start - own, 0), max(min(start + length - own, own_length), 0))
            for own, own_length, start, length in bounds
        )

    def shared_elements(self, other: _Block) -> int:
        if 0 in self.shape or 0 in other.shape:
            return 0
        return math.prod(max(part.stop - part.start, 0) for part in self.overlap(other))


@dataclass(slots=True)
class _Target:
    """A block that this rank needs, and the parts from which to read the saved blocks that overlap it."""

    dtype: str
    block: _Block
    sources: dict[_Block, PartReader] = field(default_factory=dict)


class TensorResharder:
    """Finds this rank's tensors in all parts. Call `add` for each part, then `finish`, then `blocks`.

    The first part decides which untrained tensors exist, and provides those that differ between ranks.

    Attributes:
        state_tensors: The optimizer state that this rank gets.
        sharded: The tensors that are shards, in the checkpoint or in the script.
        differing: The untrained tensors that differ between the saved ranks.

    Raises:
        UsageError: From `add` and `finish`, with the name of a tensor that cannot be resharded.
    """

    def __init__(self, protected: Protected) -> None:
        self._own = model_tensors(protected)
        self._blocks = {name: _own_block(name, tensor) for name, tensor in self._own.items()}
        self._trained = set(protected.parameters())
        self._owned = {(owner, name) for owner, _, name, _ in owned_parameters(protected)}
        self._partitioned = {
            f"{name}.optim" for name, value in protected.optimizers.items() if is_zero(value)
        }
        self._targets: dict[str, _Target] = {}
        self._first: PartReader | None = None
        self._first_trained: set[str] = set()
        self.state_tensors: dict[str, StateTensor] = {}
        self.sharded: set[str] = set()
        self.differing: set[str] = set()

    def add(self, reader: PartReader, saved: SavedRankState) -> None:
        """Note what a part provides. Its reader is kept only if this rank needs its data."""
        trained = self._trained.intersection([*reader.specs, *saved.omitted])
        if self._first is None:
            self._first, self._first_trained = reader, trained
        if partial := sorted(trained ^ self._first_trained):
            raise UsageError(f"only some ranks saved {partial[0]}, {NOT_DATA_PARALLEL}")
        states = {state_name(*state[:3]): state for state in saved.state_tensors}
        gradients, omitted = set(saved.gradients or ()), set(saved.omitted)
        for name, (_, shape) in reader.specs.items():
            if name in states:
                self._add_state(reader, name, states[name])
            elif name not in omitted and (reader is self._first or name in self._targets or name in trained):
                like = name.removesuffix(SUFFIX) if name in gradients else name
                position = reader.position(like) if like in reader.specs else None
                self._add_block(reader, name, _Block.at(position, shape), self._blocks.get(like))

    def _add_state(self, reader: PartReader, name: str, state: StateTensor) -> None:
        owner, parameter, key, on_host, distribution = state
        if owner in self._partitioned and (owner, parameter) not in self._owned:
            return
        shape, position = reader.specs[name][1], reader.position(name)
        own = self._blocks.get(parameter)
        if own is None or parameter not in reader.specs:
            return  # the parameter itself is rejected
        is_elementwise = key != "step" and shape == reader.specs[parameter][1]
        if is_elementwise and (distribution is None or position == reader.position(parameter)):
            block = _Block.at(reader.position(parameter), shape)
            is_local = distribution is None and reader.position(parameter) is not None
            distribution = None if is_local else distribution_of(self._own[parameter])
        elif distribution is None and (math.prod(shape) == 1 or own.shape == own.size):
            block, own = _Block.at(None, shape), None
        else:
            raise UsageError(f"{name} is not sharded like its parameter, so it cannot be resharded")
        self.state_tensors.setdefault(name, (owner, parameter, key, on_host, distribution))
        self._add_block(reader, name, block, own)

    def _add_block(self, reader: PartReader, name: str, block: _Block, own: _Block | None) -> None:
        if own is not None and (block.shape != block.size or own.shape != own.size):
            self.sharded.add(name)
            if block.size != own.size:
                raise UsageError(f"{name} is {block.size} in the checkpoint, but {own.size} in the script")
        else:
            own = block  # `load_part` compares it with the script's tensor, and resizes a buffer
        target = self._targets.setdefault(name, _Target(reader.specs[name][0], own))
        differs = block.size != target.block.size
        if not differs and block.shared_elements(target.block):
            differs = target.sources.setdefault(block, reader).digest(name) != reader.digest(name)
        if differs:
            self.note_difference(name)

    def note_difference(self, name: str) -> None:
        """Note that ranks have saved different values for the same elements."""
        if name in self._trained or name in self.state_tensors or name in self.sharded:
            raise UsageError(f"{name} differs between the ranks that saved it, {NOT_DATA_PARALLEL}")
        self.differing.add(name)

    def finish(self) -> dict[str, Shape]:
        """Check that the saved blocks cover this rank's tensors. Returns their dtypes and local shapes."""
        for name, target in self._targets.items():
            if sum(map(target.block.shared_elements, target.sources)) != math.prod(target.block.shape):
                raise UsageError(f"the saved shards of {name} do not add up to the whole tensor")
        return {name: (target.dtype, target.block.shape) for name, target in self._targets.items()}

    def blocks(self) -> Iterator[tuple[str, tuple[slice, ...], Tensor]]:
        """Yield each needed block with its tensor's name and its indices there, reading one file at a time."""
        needed: dict[PartReader, dict[str, _Block]] = {}
        for name, target in self._targets.items():
            for block, reader in target.sources.items():
                needed.setdefault(reader, {})[name] = block
        for reader, blocks in needed.items():
            for name, tensor in reader.tensors(blocks):
                own = self._targets[name].block
                yield name, own.overlap(blocks[name]), tensor[blocks[name].overlap(own)]


def _own_block(name: str, tensor: Tensor) -> _Block:
    shape = tuple(local_part(tensor).shape)
    position = locate(tensor, shape)
    if position is None and (distribution := distribution_of(tensor)) is not None:
        raise UsageError(f"{name} has the placements {', '.join(distribution[0])}, which cannot be resharded")
    return _Block.at(position, shape)
