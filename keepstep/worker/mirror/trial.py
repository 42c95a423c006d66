"""Verify a replay against the live state: repeat a real update on copies of some of its parameters."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from keepstep.worker.mirror.fingerprints import (
    Fingerprinter,
    PendingFingerprints,
    differences,
    fingerprints_of,
)
from keepstep.worker.mirror.replay import apply_update, is_elementwise
from keepstep.worker.mirror.shard import Codec, Shard, ShardContents, is_bulk

_BUDGET_BYTES = 256 << 20  # of copied state, unless a single parameter has more
_BYTES_PER_ELEMENT = 16  # of a float32 parameter with its gradient and two moments


def choose(names: Sequence[str], contents: ShardContents, first: int) -> list[str]:
    """Return the parameters for a trial, beginning at position `first`.

    They are at most half of `names`, so that an update that depends on other parameters fails the trial.
    """
    chosen: list[str] = []
    size_bytes = 0
    for position in range(first, first + (len(names) + 1) // 2):
        name = names[position % len(names)]
        size_bytes += contents.nbytes(name)
        if chosen and size_bytes > _BUDGET_BYTES:
            break
        chosen.append(name)
    return chosen


class ReplayTrial:
    """Copies the inputs of an update that is about to run."""

    def __init__(
        self,
        shard: Shard,
        owner: str,
        contents: ShardContents,
        gradients: Mapping[str, Tensor],
        settings: bytes,
    ) -> None:
        self._shard = shard
        self._owner = owner
        self._settings = settings
        self._shortened = {
            name
            for name, gradient in gradients.items()
            if is_elementwise(shard.optimizers[owner]) and _must_shorten(name, gradient, contents)
        }
        self._shortened_result: PendingFingerprints | None = None
        self._gradients = {
            name: self._tried_part(name, gradient).clone() for name, gradient in gradients.items()
        }
        tried = self._tried_contents(contents)
        self._contents = ShardContents(
            {name: tensor.clone() for name, tensor in tried.tensors.items()},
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
        try:
            settings = codec.decode(self._settings)
            apply_update(self._shard, self._owner, self._contents, settings, self._gradients)
            replayed = fingerprints_of(self._contents, codec)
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
            return value.reshape(-1)[: _BUDGET_BYTES // _BYTES_PER_ELEMENT]
        return value


def _must_shorten(name: str, gradient: Tensor, contents: ShardContents) -> bool:
    """Return whether a trial takes only the first elements of a parameter whose optimizer is elementwise.

    ZeRO flattens a whole partition into one parameter, and a full GPU has no room for its copy. On CPUs a shorter
    tensor is divided differently among threads and vector registers, and may round differently.
    """
    is_contiguous = gradient.is_contiguous() and all(
        tensor.is_contiguous() for _, tensor in contents.bulk(name)
    )
    return gradient.is_cuda and is_contiguous and gradient.numel() * _BYTES_PER_ELEMENT > _BUDGET_BYTES


def _copied(state: Mapping[str, Any]) -> dict[str, Any]:
    return {
        key: value.clone() if isinstance(value, Tensor) else copy.deepcopy(value)
        for key, value in state.items()
    }
