"""Rebuild another rank from its mirror into scratch tensors, and turn it into a part of a checkpoint."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from keepstep.checkpoint.manifest import CheckpointError
from keepstep.checkpoint.pieces import Piece
from keepstep.core.replicas.comparison import list_names
from keepstep.core.types import Lineage
from keepstep.model_aware.checkpointing.capture import state_path
from keepstep.model_aware.checkpointing.saved_state import SavedRankState, StateTensor
from keepstep.model_aware.checkpointing.state_layout import StateLayout
from keepstep.model_aware.mirroring.rebuilding import UNCERTAIN
from keepstep.model_aware.mirroring.values import MODES, RankValues, ValueTracker, leftover_gradients, predict
from keepstep.model_aware.state.gradients import SUFFIX
from keepstep.model_aware.state.recorder import decode_record
from keepstep.model_aware.state.variables import OTHER_VARIABLES, TRAINING_VARIABLES
from keepstep.worker.mirror.rebuild import extras, rebuild_copy
from keepstep.worker.mirror.shard.codec import CODEC
from keepstep.worker.mirror.shard.distribution import empty_part
from keepstep.worker.mirror.shard.shard import Shard
from keepstep.worker.mirror.transport.client import MirrorReader
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.tensors import dtype_named, in_memory_order

_ZERO = "ZeroRedundancyOptimizer"  # has no state of its own; its inner optimizer is registered too


def mirrored_values(
    reader: MirrorReader, lineage: Lineage, own: ValueTracker | None
) -> tuple[RankValues, list[str]]:
    """Return the mirrored rank's values at `lineage`, and why they may be inexact.

    If the rank did not finish its step, this worker's `own` values show what the end of the block does.
    """
    at_start, at_barrier = extras(reader, lineage, CODEC)
    if not (data := at_start or at_barrier):
        raise CheckpointError(
            f"the mirror on {reader.node} lacks the registered values of step {lineage.step}"
        )
    values = RankValues.from_bytes(data)
    if at_start or values.final:
        return values, []
    before, after = (None, None) if own is None else (own.before_update, own.at_start)
    values, uncertain = predict(values, before or RankValues({}), after or RankValues({}))
    return values, [UNCERTAIN.format(names=list_names(uncertain))] if uncertain else []


class ScratchRank:
    """The state of another rank at `lineage`, in plain tensors on this worker's device.

    Args:
        own_optimizers: This worker's optimizers, which supply the code for the replay.

    Attributes:
        inexact: Why the state may differ from the rank's, or "".

    Raises:
        CheckpointError, RebuildError: If the mirror cannot be replayed here.
    """

    def __init__(
        self,
        reader: MirrorReader,
        lineage: Lineage,
        state_layout: StateLayout,
        own_optimizers: Iterable[Optimizer],
    ) -> None:
        self._state_layout = state_layout
        by_class = {type(one).__name__: one for one in own_optimizers}
        classes = {owner: kind for owner, kind in state_layout.optimizers.items() if kind != _ZERO}
        if missing := sorted(set(classes.values()) - by_class.keys()):
            raise CheckpointError(
                f"this rank has no {missing[0]} with which to replay the other rank's updates"
            )
        like = Shard({owner: by_class[kind] for owner, kind in classes.items()})
        shard, rebuilt = rebuild_copy(reader, lineage, like, CODEC)
        self.inexact = rebuilt.inexact
        self._optimizers = shard.optimizers
        self._tensors = {name: one for name, one in shard.tensors.items() if id(one) not in shard.names}
        for owner, optimizer in shard.optimizers.items():  # a mirror knows parameters only by their position
            for names, group in zip(
                state_layout.parameter_groups[owner], optimizer.param_groups, strict=True
            ):
                self._tensors.update(zip(names, group["params"], strict=True))

    def part(
        self, values: RankValues, record: bytes, inexact: list[str], buckets: dict[str, list[list[int]]]
    ) -> tuple[SavedRankState, list[Piece]]:
        """Return what the rank itself would have saved."""
        state_layout = self._state_layout
        pieces = [self._piece(name, tensor) for name, tensor in self._tensors.items()]
        pieces += [self._piece(name, tensor) for name, tensor in decode_record(record)["buffers"].items()]
        described, plain = self._optimizer_state(pieces)
        left = leftover_gradients(values)
        for name in values.gradients or ():
            owner = name.removesuffix(SUFFIX)
            like = state_layout.tensors[owner]
            parameter = torch.empty_strided(
                like.shape, like.strides, dtype=dtype_named(like.dtype), device="cpu"
            )
            gradient = empty_part(parameter, values.shardings.get(owner), parameter.dtype).zero_()
            if left is not None:
                in_memory_order(gradient).copy_(left[name])
            pieces.append(Piece(name, gradient, group="gradients"))
        objects = {name: serialization.from_bytes(data) for name, data in values.items.items()}
        others = (*state_layout.registered, TRAINING_VARIABLES, OTHER_VARIABLES)
        state = SavedRankState(
            values={
                "groups": {
                    owner: list(objects[f"{owner}.param_groups"].values())
                    for owner in state_layout.optimizers
                },
                "others": {name: objects[name] for name in others if name in objects},
                "state": plain,
            },
            modes=objects[MODES],
            optimizers=state_layout.optimizers,
            registered=state_layout.registered,
            state_tensors=described,
            gradients=values.gradients,
            buckets=buckets | state_layout.buckets,
            omitted=state_layout.omitted,
            inexact=inexact,
            shardings=values.shardings,
        )
        return state, pieces

    def _piece(self, name: str, tensor: Tensor) -> Piece:
        like = self._state_layout.tensors.get(name)
        if like is None:
            return Piece(name, tensor)
        # A mirror's copies never require gradients.
        is_trained = any(optimizer.state.get(tensor) for optimizer in self._optimizers.values())
        return Piece(
            name,
            tensor,
            tuple(like.paths),
            position=like.position if like.shape == tensor.shape else None,
            is_trained=is_trained,
        )

    def _optimizer_state(self, pieces: list[Piece]) -> tuple[list[StateTensor], dict[str, dict[str, Any]]]:
        """Append the state tensors to `pieces`. Returns their descriptions and the optimizers' other state."""
        state_layout = self._state_layout
        known = {
            (state.optimizer, state.parameter, state.key): state.distribution
            for state in state_layout.state_tensors
        }
        described: list[StateTensor] = []
        plain: dict[str, dict[str, Any]] = {}
        for owner, optimizer in self._optimizers.items():
            for name in (name for group in state_layout.parameter_groups[owner] for name in group):
                like = state_layout.tensors[name]
                for key, value in optimizer.state.get(self._tensors[name], {}).items():
                    if not isinstance(value, Tensor):
                        plain.setdefault(f"{owner}/{name}", {})[key] = value
                        continue
                    usual = like.distribution if value.shape == like.shape and key != "step" else None
                    # It may be newer than the state layout.
                    distribution = known.get((owner, name, key), usual)
                    state = StateTensor(owner, name, key, value.is_cpu or like.on_host, distribution)
                    described.append(state)
                    position = like.position if distribution == like.distribution else None
                    paths = (state_path(owner, name, key, like.paths),)
                    pieces.append(Piece(state.name, value, paths, owner, position))
        return described, plain
