"""Rebuild another rank from its mirror into scratch tensors, and turn it into a part of a checkpoint."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from keepstep.checkpoint.manifest import CheckpointError
from keepstep.checkpoint.pieces import Piece
from keepstep.core.replicas.comparison import list_names
from keepstep.core.types import Lineage
from keepstep.redundancy.client import MirrorReader
from keepstep.redundancy.rebuild import extras, rebuild
from keepstep.redundancy.shard import Shard
from keepstep.trainer.checkpointing.capture import state_path
from keepstep.trainer.checkpointing.optimizer_state import state_name
from keepstep.trainer.checkpointing.outline import Outline, TensorOutline
from keepstep.trainer.checkpointing.saved_state import SavedState, StateTensor
from keepstep.trainer.mirroring.codec import CODEC
from keepstep.trainer.mirroring.rebuilding import UNCERTAIN
from keepstep.trainer.mirroring.values import MODES, Values, ValueTracker, leftover_gradients, predict
from keepstep.trainer.rank_state.gradients import SUFFIX
from keepstep.trainer.rank_state.recorder import decode_record
from keepstep.trainer.state import serialization
from keepstep.trainer.state.tensors import dtype_named, in_memory_order

_ZERO = "ZeroRedundancyOptimizer"  # has no state of its own; its inner optimizer is registered too


def mirrored_values(reader: MirrorReader, lineage: Lineage, own: ValueTracker) -> tuple[Values, list[str]]:
    """Return the mirrored rank's values at `lineage`, and why they may be inexact.

    If the rank did not finish its step, this worker's `own` values show what the end of the block does.
    """
    at_start, at_barrier = extras(reader, lineage, CODEC)
    if not (data := at_start or at_barrier):
        raise CheckpointError(
            f"the mirror on {reader.node} lacks the registered values of step {lineage.step}"
        )
    values = Values.from_bytes(data)
    if at_start or values.final:
        return values, []
    values, uncertain = predict(values, own.before_update or Values({}), own.at_start or Values({}))
    return values, [UNCERTAIN.format(names=list_names(uncertain))] if uncertain else []


class ScratchRank:
    """The state of another rank in plain tensors.

    Args:
        own_optimizers: This worker's optimizers, which supply the code for the replay.
        device: This worker's device.
    """

    def __init__(self, outline: Outline, own_optimizers: Iterable[Optimizer], device: torch.device) -> None:
        self._outline = outline
        self._device = device
        self._own_optimizers = {type(one).__name__: one for one in own_optimizers}
        self._tensors: dict[str, Tensor] = {}
        self._optimizers: dict[str, Optimizer] = {}

    def rebuild(self, reader: MirrorReader, lineage: Lineage, values: Values) -> str:
        """Replay the mirror. Returns why the result may be inexact, or "". Raises RebuildError."""
        outline = self._outline
        skipped = {*outline.omitted, *outline.buffers}
        self._tensors = {
            name: self._empty(one) for name, one in outline.tensors.items() if name not in skipped
        }
        for name, (dtype, shape) in values.buffers.items():
            tensor = self._empty(outline.tensors[name]) if name in outline.tensors else None
            if tensor is None or (str(tensor.dtype), in_memory_order(tensor).shape) != (dtype, shape):
                device = self._device if tensor is None else tensor.device
                tensor = torch.empty(shape, dtype=dtype_named(dtype), device=device)
            self._tensors[name] = tensor
        self._optimizers = {
            owner: self._optimizer(kind, outline.parameter_groups[owner])
            for owner, kind in outline.optimizers.items()
            if kind != _ZERO
        }
        return rebuild(reader, lineage, Shard(self._optimizers, self._tensors), CODEC).inexact

    def _empty(self, like: TensorOutline) -> Tensor:
        device = torch.device("cpu") if like.on_host else self._device
        return torch.empty_strided(like.shape, like.strides, dtype=dtype_named(like.dtype), device=device)

    def _optimizer(self, kind: str, names: list[list[str]]) -> Optimizer:
        """Return an optimizer of this class for the scratch tensors. The mirror has its hyperparameters."""
        groups = [{"params": [self._tensors[name] for name in group]} for group in names]
        if (like := self._own_optimizers.get(kind)) is None:
            if not isinstance(standard := getattr(torch.optim, kind, None), type):
                raise CheckpointError(f"its updates cannot be replayed here, because this rank has no {kind}")
            return standard(groups)
        optimizer = object.__new__(type(like))
        vars(optimizer).update(vars(like), state=defaultdict(dict))
        optimizer.param_groups = [like.defaults | group for group in groups]
        return optimizer

    def part(
        self, values: Values, record: bytes, inexact: list[str], buckets: dict[str, list[list[int]]]
    ) -> tuple[SavedState, list[Piece]]:
        """Return what the rank itself would have saved. Call after `rebuild`."""
        outline = self._outline
        pieces = [self._piece(name, tensor) for name, tensor in self._tensors.items()]
        pieces += [self._piece(name, tensor) for name, tensor in decode_record(record)["buffers"].items()]
        described, plain = self._optimizer_state(pieces)
        left = leftover_gradients(values)
        for name in values.gradients or ():
            gradient = self._empty(outline.tensors[name.removesuffix(SUFFIX)]).zero_()
            if left is not None:
                in_memory_order(gradient).copy_(left[name])
            pieces.append(Piece(name, gradient, group="gradients"))
        objects = {name: serialization.from_bytes(data) for name, data in values.items.items()}
        state = SavedState(
            values={
                "groups": {
                    owner: list(objects[f"{owner}.param_groups"].values()) for owner in outline.optimizers
                },
                "others": {name: objects[name] for name in outline.registered if name in objects},
                "state": plain,
            },
            modes=objects[MODES],
            optimizers=outline.optimizers,
            registered=outline.registered,
            state_tensors=described,
            gradients=values.gradients,
            buckets=buckets | outline.buckets,
            omitted=outline.omitted,
            inexact=inexact,
        )
        return state, pieces

    def _piece(self, name: str, tensor: Tensor) -> Piece:
        like = self._outline.tensors.get(name)
        if like is None:
            return Piece(name, tensor)
        return Piece(
            name, tensor, tuple(like.paths), position=like.position if like.shape == tensor.shape else None
        )

    def _optimizer_state(self, pieces: list[Piece]) -> tuple[list[StateTensor], dict[str, dict[str, Any]]]:
        """Append the state tensors to `pieces`. Returns their descriptions and the optimizers' other state."""
        outline = self._outline
        known = {one[:3]: one[4] for one in outline.state_tensors}
        described: list[StateTensor] = []
        plain: dict[str, dict[str, Any]] = {}
        for owner, optimizer in self._optimizers.items():
            for name in (name for group in outline.parameter_groups[owner] for name in group):
                like = outline.tensors[name]
                for key, value in optimizer.state.get(self._tensors[name], {}).items():
                    if not isinstance(value, Tensor):
                        plain.setdefault(f"{owner}/{name}", {})[key] = value
                        continue
                    usual = like.distribution if value.shape == like.shape and key != "step" else None
                    distribution = known.get((owner, name, key), usual)  # it may be newer than the outline
                    described.append((owner, name, key, value.is_cpu, distribution))
                    position = like.position if distribution == like.distribution else None
                    paths = (state_path(owner, name, key, like.paths),)
                    pieces.append(Piece(state_name(owner, name, key), value, paths, owner, position))
        return described, plain
