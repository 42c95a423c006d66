"""Load a rank's part of a checkpoint into the objects that the script has registered."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from keepstep.checkpoint.pieces import locate
from keepstep.checkpoint.reader import PartReader
from keepstep.errors import UsageError
from keepstep.model_aware.checkpointing import optimizer_state
from keepstep.model_aware.checkpointing.capture import model_tensors
from keepstep.model_aware.checkpointing.resizing import ResizedPart
from keepstep.model_aware.checkpointing.saved_state import (
    RECORD_BLOB,
    RECORD_LOST,
    VALUES_BLOB,
    SavedRankState,
)
from keepstep.model_aware.collectives import ddp
from keepstep.model_aware.recovery.state_sync import SetPosition
from keepstep.model_aware.replicas.checker import ReplicaChecker
from keepstep.model_aware.state.diverged import DIVERGED
from keepstep.model_aware.state.gradients import SUFFIX, fit_gradients
from keepstep.model_aware.state.optimizers import Shape
from keepstep.model_aware.state.recorder import StateRecorder, decode_record
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.tensors import rng
from keepstep.worker.tensors.tensors import dtype_named, local_part


def load_part(
    reader: PartReader | ResizedPart,
    protected: Protected,
    recorder: StateRecorder,
    replicas: ReplicaChecker,
    set_position: SetPosition,
) -> None:
    """Restore the state with which the rank starts step `reader.step`.

    Raises:
        UsageError: If the script has registered other state than the checkpoint holds.
        CheckpointError, WireError: If the part is damaged. The rank's state is then invalid.
    """
    saved = SavedRankState.from_bytes(reader.blob(VALUES_BLOB))
    payload = reader.blob(RECORD_BLOB)
    _check_objects(protected, saved, decode_record(payload) if payload else None)
    _load_tensors(reader, protected, saved)
    protected.load_values(saved.values)
    protected.modes.restore(saved.modes)
    recorder.gradients.reused = saved.gradients is not None
    ddp.restore_layouts(saved.buckets)  # after the gradients, which this may turn into views of the buckets
    for reason in saved.inexact:
        protected.inexact.mark(reason, once=True)
    if payload:
        record = recorder.load(payload)
        cursor, final_barriers, generators = record["cursor"], record["closed"], record["rng"]
        if saved.replica is not None:
            replicas.after_copy(reader.step, record["annex"], saved.replica)
    else:
        protected.inexact.mark_wrong(RECORD_LOST)
        cursor, final_barriers, generators = saved.position
    recorder.first_step = reader.step
    replicas.after_load()
    set_position(reader.step, cursor, final_barriers, own=bool(payload))
    rng.restore(generators)


def _check_objects(protected: Protected, saved: SavedRankState, record: Mapping[str, Any] | None) -> None:
    _check_names("the optimizer", saved.optimizers, protected.optimizers)
    for name, optimizer in protected.optimizers.items():
        if (kind := type(optimizer).__name__) != saved.optimizers[name]:
            raise UsageError(
                f"{name} is {saved.optimizers[name]} in the checkpoint, but {kind} in the script"
            )
        if (count := len(saved.values["groups"][name])) != len(optimizer.param_groups):
            raise UsageError(
                f"{name} has {count} parameter groups in the checkpoint, but "
                f"{len(optimizer.param_groups)} in the script"
            )
    _check_names("the object", saved.registered, protected.others, optional=saved.omitted)
    if record is not None and "omitted" not in record:
        _check_names("the per-rank object", record["per_rank"], protected.per_rank, optional=[DIVERGED])


def _check_names(
    kind: str, saved: Collection[str], own: Collection[str], *, optional: Collection[str] = ()
) -> None:
    if missing := sorted(set(saved).difference(own, optional)):
        raise UsageError(f"{kind} {missing[0]} is in the checkpoint, but the script has not registered it")
    if added := sorted(set(own).difference(saved, optional)):
        raise UsageError(f"{kind} {added[0]} is registered by the script, but is not in the checkpoint")


def _load_tensors(reader: PartReader | ResizedPart, protected: Protected, saved: SavedRankState) -> None:
    derived = {state.name for state in saved.state_tensors}.union(saved.gradients or ())
    specs = {name: spec for name, spec in reader.specs.items() if name not in derived}
    targets = _model_targets(reader, protected, specs, saved.omitted)
    owned = {(owner, name) for owner, _, name, _ in optimizer_state.owned_parameters(protected)}
    for state in saved.state_tensors:
        if (state.optimizer, state.parameter) not in owned:
            raise UsageError(
                f"{state.optimizer} updates {state.parameter} in the checkpoint, but not in the script"
            )
    targets |= optimizer_state.allocate(protected, saved.state_tensors, reader.specs)
    parameters = protected.parameters()
    fit_gradients(parameters, set(saved.gradients or ()), saved.shardings)
    targets |= {name + SUFFIX: one.grad for name, one in parameters.items() if one.grad is not None}
    _check_names("the tensor", reader.specs, targets)
    with torch.no_grad():
        for name, indices, tensor in reader.blocks():
            local_part(targets[name])[indices].copy_(tensor)


def _model_targets(
    reader: PartReader | ResizedPart,
    protected: Protected,
    specs: Mapping[str, Shape],
    omitted: Collection[str],
) -> dict[str, Tensor]:
    """Return the tensors to load into. Only buffers are resized, because training may have replaced them."""
    own, buffers = model_tensors(protected), protected.buffers()
    changed = {name: spec for name, spec in specs.items() if name not in own or _spec(own[name]) != spec}
    resized = protected.module_buffers.fit(changed)
    own |= resized
    _check_names("the tensor", specs, own, optional={*omitted, *buffers.keys() - specs.keys()})
    for name, (dtype, shape) in specs.items():
        if name not in own:
            raise UsageError(f"the tensor {name} is in the checkpoint, but the script has not registered it")
        if name in changed and name not in resized:
            own_dtype, own_shape = _spec(own[name])
            raise UsageError(
                f"{name} is {shape} {dtype_named(dtype)} in the checkpoint, but {own_shape} "
                f"{dtype_named(own_dtype)} in the script"
            )
        position, own_position = reader.position(name), locate(own[name], shape)
        if position is not None and own_position is not None and position != own_position:
            raise UsageError(f"{name} is sharded differently in the checkpoint and in the script")
    return {name: own[name] for name in specs}


def _spec(tensor: Tensor) -> Shape:
    return str(tensor.dtype).removeprefix("torch."), tuple(local_part(tensor).shape)
