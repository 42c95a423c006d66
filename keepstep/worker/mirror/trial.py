"""Verify a replay against the live state: repeat a real update on copies of some of its parameters."""

from __future__ import annotations

import copy
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from keepstep.worker.mirror.fingerprints import (
    Fingerprinter,
    PendingFingerprints,
    differences,
    fingerprints_of,
)
from keepstep.worker.mirror.replay import apply_update, guard_draws, is_elementwise
from keepstep.worker.mirror.shard.shard import Codec, Shard, ShardContents, is_bulk
from keepstep.worker.tensors.device_budget import budget_of

_BUDGET_BYTES = 256 << 20  # of copied state, unless a single parameter has more
# A parameter, its gradient and two moments, which a first update has yet to create.
_TENSORS_PER_PARAMETER = 4
_GRANULE_ELEMENTS = 256  # a shortened parameter fills whole vector registers


class TrialChoice(NamedTuple):
    """The parameters of a trial.

    Attributes:
        shortened: The number of elements to try, for those of `names` that are not tried whole.
        skipped: The parameters whose turn it was, but for which their GPU has no room.
    """

    names: list[str]
    shortened: dict[str, int]
    skipped: list[str]


def choose(
    shard: Shard, owner: str, names: Sequence[str], contents: ShardContents, first: int
) -> TrialChoice:
    """Choose the parameters for a trial, beginning at position `first`.

    They are at most half of `names`, so that an update that depends on other parameters fails the trial.
    """
    choice = TrialChoice(names=[], shortened={}, skipped=[])
    total_bytes = 0
    for position in range(first, first + (len(names) + 1) // 2):
        name = names[position % len(names)]
        tensor = contents.tensors[name]
        size_bytes = max(contents.nbytes(name) + tensor.nbytes, _TENSORS_PER_PARAMETER * tensor.nbytes)
        # The replay's own temporaries need the other two pieces.
        room_bytes = 2 * budget_of(tensor.device).piece_bytes if tensor.is_cuda else sys.maxsize
        limit_bytes = min(room_bytes, _BUDGET_BYTES)
        if total_bytes + size_bytes > limit_bytes:
            if choice.names:
                break
            if _can_shorten(shard, owner, name, contents):
                elements = tensor.numel() * limit_bytes // size_bytes
                choice.shortened[name] = elements - elements % _GRANULE_ELEMENTS
            elif size_bytes > room_bytes:
                choice.skipped.append(name)
                continue
        choice.names.append(name)
        total_bytes += size_bytes
    return choice


class ReplayTrial:
    """Copies the inputs of an update that is about to run. Any method may raise torch.OutOfMemoryError."""

    def __init__(
        self,
        shard: Shard,
        owner: str,
        contents: ShardContents,
        gradients: Mapping[str, Tensor],
        settings: bytes,
        shortened: Mapping[str, int],
    ) -> None:
        self._shard = shard
        self._owner = owner
        self._settings = settings
        self._shortened = shortened
        self._shortened_result: PendingFingerprints | None = None
        self._gradients = {
            name: _clone(self._tried_part(name, gradient)) for name, gradient in gradients.items()
        }
        tried = self._tried_contents(contents)
        self._contents = ShardContents(
            {name: _clone(tensor) for name, tensor in tried.tensors.items()},
            {
                name: {optimizer: _copied(state) for optimizer, state in states.items()}
                for name, states in tried.states.items()
            },
            tried.attributes,
            tried.shared,
        )

    def update_ended(self, codec: Codec) -> None:
        """Note the live result of the shortened parameters, whose usual fingerprints cover more elements."""
        if self._shortened:
            live = self._tried_contents(self._shard.contents())
            self._shortened_result = Fingerprinter(live, codec, self._shortened, owners=()).take()

    def failure_reason(self, live: Mapping[str, str], codec: Codec) -> str | None:
        """Replay the update. Returns how the result differs from the `live` fingerprints, or None."""
        if self._shortened_result is not None:
            live = {**live, **self._shortened_result.read()}
        draws = guard_draws(self._contents)
        reason = None
        try:
            reason = self._replay(live, codec)
        finally:
            # The replay gets other random numbers than the update did, so their use shows in the result.
            draws.undo(has_surely_drawn=reason is not None)
        return reason

    def _replay(self, live: Mapping[str, str], codec: Codec) -> str | None:
        try:
            settings = codec.decode(self._settings)
            apply_update(self._shard, self._owner, self._contents, settings, self._gradients)
            replayed = fingerprints_of(self._contents, codec)
        except torch.OutOfMemoryError:  # says nothing about the optimizer
            raise
        except Exception as error:  # the optimizer's own code
            return f"raised {type(error).__name__} in a replay"
        different = differences(live, replayed)
        return f"gave another result for {different[0]} in a replay" if different else None

    def _tried_contents(self, contents: ShardContents) -> ShardContents:
        """Return views of what the trial repeats."""
        tried = ShardContents(
            {},
            {},
            {self._owner: contents.attributes[self._owner]},
            {self._owner: contents.shared[self._owner]},
        )
        for name in self._gradients:
            tried.tensors[name] = self._tried_part(name, contents.tensors[name])
            tried.states[name] = {
                optimizer: {key: self._tried_part(name, value) for key, value in state.items()}
                for optimizer, state in contents.states[name].items()
            }
        return tried

    def _tried_part(self, name: str, value: Any) -> Any:
        if name in self._shortened and is_bulk(value):
            return value.reshape(-1)[: self._shortened[name]]
        return value


def _can_shorten(shard: Shard, owner: str, name: str, contents: ShardContents) -> bool:
    """Return whether a trial may take only the first elements of a parameter.

    ZeRO flattens a whole partition into one parameter, and a full GPU has no room for its copy. On CPUs a shorter
    tensor is divided differently among threads and vector registers, and may round differently.
    """
    gradient = shard.gradient(name)
    if gradient is None or not gradient.is_cuda or not is_elementwise(shard.optimizers[owner]):
        return False
    return gradient.is_contiguous() and all(tensor.is_contiguous() for _, tensor in contents.bulk(name))


def _clone(tensor: Tensor) -> Tensor:
    return budget_of(tensor.device).count(tensor.clone()) if tensor.is_cuda else tensor.clone()


def _copied(state: Mapping[str, Any]) -> dict[str, Any]:
    return {
        key: _clone(value) if isinstance(value, Tensor) else copy.deepcopy(value)
        for key, value in state.items()
    }
