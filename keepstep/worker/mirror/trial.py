"""Verify a replay against the live state: repeat a real update on copies of some of its parameters."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from keepstep.worker.mirror.fingerprints import differences, fingerprints_of
from keepstep.worker.mirror.replay import apply_update
from keepstep.worker.mirror.shard import Codec, Shard, ShardContents

_BUDGET_BYTES = 256 << 20  # of copied state, unless a single parameter has more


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
        self._shard, self._owner, self._settings = shard, owner, settings
        self._gradients = {name: gradient.clone() for name, gradient in gradients.items()}
        self._contents = ShardContents(
            {name: contents.tensors[name].clone() for name in gradients},
            {
                name: {one: _copied(state) for one, state in contents.states[name].items()}
                for name in gradients
            },
            {owner: contents.attributes[owner]},
            {owner: contents.shared[owner]},
        )

    def failure_reason(self, live: Mapping[str, str], codec: Codec) -> str | None:
        """Replay the update. Returns how the result differs from the `live` fingerprints, or None."""
        try:
            settings = codec.decode(self._settings)
            apply_update(self._shard, self._owner, self._contents, settings, self._gradients)
            replayed = fingerprints_of(self._contents, codec)
        except Exception as error:  # the optimizer's own code
            return f"raised {type(error).__name__} in a replay"
        different = differences(live, replayed)
        return f"gave another result for {different[0]} in a replay" if different else None


def _copied(state: Mapping[str, Any]) -> dict[str, Any]:
    return {key: one.clone() if isinstance(one, Tensor) else copy.deepcopy(one) for key, one in state.items()}
