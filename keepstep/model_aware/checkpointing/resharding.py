"""Assemble a rank's tensors from the shards that a job of another world size has saved.

Each saved shard is a rectangular block of a whole tensor, and so is the shard that this rank needs. The rank reads
every saved block that overlaps its own, and copies the elements that they share.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from torch import Tensor

from keepstep.checkpoint.pieces import ShardPosition, locate
from keepstep.checkpoint.reader import PartReader, SavedTensorSpec
from keepstep.errors import UsageError
from keepstep.model_aware.checkpointing.capture import model_tensors
from keepstep.model_aware.checkpointing.optimizer_state import owned_parameters
from keepstep.model_aware.checkpointing.saved_state import SavedRankState, StateTensor
from keepstep.model_aware.state.gradients import SUFFIX
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.mirror.shard.distribution import distribution_of
from keepstep.worker.tensors.tensors import local_part
from keepstep.worker.tensors.zero import is_zero

NOT_DATA_PARALLEL = (
    "as with pipeline stages or experts, so it cannot be divided among another number of ranks"
)

Sizes = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class _Block:
    """A rectangular part of a tensor."""

    whole_shape: Sizes
    offsets: Sizes
    shape: Sizes

    @classmethod
    def whole(cls, shape: Sizes) -> _Block:
        return cls(whole_shape=shape, offsets=(0,) * len(shape), shape=shape)

    @classmethod
    def at(cls, position: ShardPosition | None, shape: Sizes) -> _Block:
        """Return the block of a shard. A tensor without a position is not sharded."""
        if position is None:
            return cls.whole(shape)
        return cls(whole_shape=position.size, offsets=position.offsets, shape=shape)

    @property
    def is_whole(self) -> bool:
        return self.shape == self.whole_shape

    def overlap(self, other: _Block) -> tuple[slice, ...]:
        """Return the indices, within this block, of the elements that `other` has too."""
        indices = []
        for dimension, length in enumerate(self.shape):
            start = other.offsets[dimension] - self.offsets[dimension]
            stop = min(start + other.shape[dimension], length)
            # A negative index would count from the end.
            indices.append(slice(max(start, 0), max(stop, 0)))
        return tuple(indices)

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
        self._script_tensors = model_tensors(protected)
        self._script_blocks = {name: _block_of(name, tensor) for name, tensor in self._script_tensors.items()}
        self._trained = set(protected.parameters())
        self._updated_here = {(optimizer, name) for optimizer, _, name, _ in owned_parameters(protected)}
        # ZeroRedundancyOptimizer keeps each parameter's state on one rank, in its inner optimizer `optim`.
        self._partitioned_optimizers = {
            f"{name}.optim" for name, optimizer in protected.optimizers.items() if is_zero(optimizer)
        }
        self._targets: dict[str, _Target] = {}
        self._first_part: PartReader | None = None
        self._trained_in_first_part: set[str] = set()
        self.state_tensors: dict[str, StateTensor] = {}
        self.sharded: set[str] = set()
        self.differing: set[str] = set()

    def add(self, reader: PartReader, saved: SavedRankState) -> None:
        """Note what a part provides. Its reader is kept only if this rank needs its data."""
        trained = self._trained.intersection([*reader.specs, *saved.omitted])
        if self._first_part is None:
            self._first_part = reader
            self._trained_in_first_part = trained
        if in_one_part_only := trained ^ self._trained_in_first_part:
            raise UsageError(f"only some ranks saved {min(in_one_part_only)}, {NOT_DATA_PARALLEL}")
        states = {state.name: state for state in saved.state_tensors}
        gradients = set(saved.gradients or ())
        omitted = set(saved.omitted)
        for name, spec in reader.specs.items():
            is_needed = reader is self._first_part or name in self._targets or name in trained
            if name in states:
                self._add_state(reader, states[name])
            elif name in gradients and name.removesuffix(SUFFIX) in saved.shardings:
                # Zeros need not be restored: the next backward pass creates the gradient with its placements.
                if reader.tensor(name).any():
                    raise UsageError(f"{name} is not sharded like its parameter, so it cannot be resharded")
            elif is_needed and name not in omitted:
                # The other gradients are sharded like their parameters.
                sharded_like = name.removesuffix(SUFFIX) if name in gradients else name
                position = reader.position(sharded_like) if sharded_like in reader.specs else None
                saved_block = _Block.at(position, spec.shape)
                self._add_block(reader, name, saved_block, self._script_blocks.get(sharded_like))

    def _add_state(self, reader: PartReader, state: StateTensor) -> None:
        """Add an optimizer's state tensor. The script has none yet, so its parameter tells how to shard it."""
        is_partitioned = state.optimizer in self._partitioned_optimizers
        if is_partitioned and (state.optimizer, state.parameter) not in self._updated_here:
            return
        parameter_block = self._script_blocks.get(state.parameter)
        if parameter_block is None or state.parameter not in reader.specs:
            return  # `load_part` rejects the parameter itself
        shape = reader.specs[state.name].shape
        is_plain_tensor = state.distribution is None
        if _is_sharded_like_parameter(reader, state):
            position = reader.position(state.parameter)
            # An optimizer that kept plain tensors for a DTensor's shard expects plain tensors again.
            stays_plain = is_plain_tensor and position is not None
            distribution = None if stays_plain else distribution_of(self._script_tensors[state.parameter])
            self.state_tensors.setdefault(state.name, state._replace(distribution=distribution))
            self._add_block(reader, state.name, _Block.at(position, shape), parameter_block)
        elif is_plain_tensor and (math.prod(shape) == 1 or parameter_block.is_whole):
            # Each rank needs all of a counter, and all state of a parameter that is not sharded.
            self.state_tensors.setdefault(state.name, state)
            self._add_block(reader, state.name, _Block.whole(shape), script_block=None)
        else:
            raise UsageError(f"{state.name} is not sharded like its parameter, so it cannot be resharded")

    def _add_block(
        self, reader: PartReader, name: str, saved_block: _Block, script_block: _Block | None
    ) -> None:
        """Use a saved block if it overlaps the one that this rank needs. Without `script_block`, it needs all."""
        if script_block is None or (saved_block.is_whole and script_block.is_whole):
            # The shapes may differ here: `load_part` resizes a buffer, and rejects any other tensor.
            needed_block = saved_block
        elif saved_block.whole_shape == script_block.whole_shape:
            needed_block = script_block
            self.sharded.add(name)
        else:
            raise UsageError(
                f"{name} is {saved_block.whole_shape} in the checkpoint, "
                f"but {script_block.whole_shape} in the script"
            )
        target = self._targets.setdefault(name, _Target(dtype=reader.specs[name].dtype, block=needed_block))
        if saved_block.whole_shape != target.block.whole_shape:
            self.note_difference(name)
        elif saved_block.shared_elements(target.block):
            # Replicas save the same block. The first provides it, and the others are compared with that.
            source = target.sources.setdefault(saved_block, reader)
            if source.digest(name) != reader.digest(name):
                self.note_difference(name)

    def note_difference(self, name: str) -> None:
        """Note that ranks have saved different values for the same elements."""
        if name in self._trained or name in self.state_tensors or name in self.sharded:
            raise UsageError(f"{name} differs between the ranks that saved it, {NOT_DATA_PARALLEL}")
        self.differing.add(name)

    def finish(self) -> dict[str, SavedTensorSpec]:
        """Check that the saved blocks cover this rank's tensors. Returns their dtypes and local shapes."""
        for name, target in self._targets.items():
            covered = sum(target.block.shared_elements(saved_block) for saved_block in target.sources)
            if covered != math.prod(target.block.shape):
                raise UsageError(f"the saved shards of {name} do not add up to the whole tensor")
        return {
            name: SavedTensorSpec(target.dtype, target.block.shape) for name, target in self._targets.items()
        }

    def blocks(self) -> Iterator[tuple[str, tuple[slice, ...], Tensor]]:
        """Yield each needed block with its tensor's name and its indices there, reading one file at a time."""
        by_reader: dict[PartReader, dict[str, _Block]] = {}
        for name, target in self._targets.items():
            for saved_block, reader in target.sources.items():
                by_reader.setdefault(reader, {})[name] = saved_block
        for reader, saved_blocks in by_reader.items():
            for name, tensor in reader.tensors(saved_blocks):
                saved_block = saved_blocks[name]
                needed_block = self._targets[name].block
                yield name, needed_block.overlap(saved_block), tensor[saved_block.overlap(needed_block)]


def _is_sharded_like_parameter(reader: PartReader, state: StateTensor) -> bool:
    """Return whether a saved state tensor has one value for each element of its parameter's saved shard."""
    # The step counter of a scalar parameter has that parameter's shape by chance.
    if state.key == "step" or reader.specs[state.name].shape != reader.specs[state.parameter].shape:
        return False
    return state.distribution is None or reader.position(state.name) == reader.position(state.parameter)


def _block_of(name: str, tensor: Tensor) -> _Block:
    shape = tuple(local_part(tensor).shape)
    position = locate(tensor, shape)
    if position is None and (distribution := distribution_of(tensor)) is not None:
        placements, _ = distribution
        raise UsageError(f"{name} has the placements {', '.join(placements)}, which cannot be resharded")
    return _Block.at(position, shape)
