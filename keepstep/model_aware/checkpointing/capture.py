"""Collect the state of a model-aware rank at the start of a step, as a part of a checkpoint."""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from keepstep.checkpoint.export import NOTES
from keepstep.checkpoint.manifest import MODEL_AWARE
from keepstep.checkpoint.names import module_paths
from keepstep.checkpoint.pieces import KeyPath, Piece, locate, stage
from keepstep.checkpoint.writer import CheckpointPart
from keepstep.core.types import Lineage
from keepstep.model_aware import sandboxing
from keepstep.model_aware.checkpointing.changed_settings import ScriptSettings
from keepstep.model_aware.checkpointing.optimizer_state import state_tensors
from keepstep.model_aware.checkpointing.saved_state import (
    RECORD_BLOB,
    VALUES_BLOB,
    SavedRankState,
    StateTensor,
)
from keepstep.model_aware.checkpointing.state_layout import StateLayout, TensorLayout
from keepstep.model_aware.checkpointing.unexported import export_notes
from keepstep.model_aware.collectives import ddp
from keepstep.model_aware.collectives.replay_log import ReplayLog
from keepstep.model_aware.session import ModelAwareSession
from keepstep.model_aware.state.gradients import SUFFIX
from keepstep.model_aware.state.recorder import StateRecorder
from keepstep.model_aware.state.registry import Protected
from keepstep.wire.messages import WHOLE
from keepstep.worker.mirror.shard.distribution import distribution_of
from keepstep.worker.tensors import rng
from keepstep.worker.tensors.tensors import is_frozen, local_part, storage_key

UNPROTECTED = "protection was off when it was saved, so it may lack state"


def model_tensors(protected: Protected) -> dict[str, Tensor]:
    """Return the parameters, buffers and registered tensors, without optimizer state."""
    state = {described.name for described, _ in state_tensors(protected)}
    return {name: tensor for name, tensor in protected.whole_tensors().items() if name not in state}


def state_path(owner: str, parameter: str, key: str, parameter_paths: Sequence[KeyPath]) -> KeyPath:
    """Return the path of optimizer state, as in `get_optimizer_state_dict`. ZeRO's is registered as NAME.optim."""
    name = parameter_paths[0][-1] if parameter_paths else parameter
    return owner.removesuffix(".optim"), "state", name, str(key)


class CheckpointCapture:
    """Reads this worker's state. Create it before the first forward pass, which may hide parameters."""

    def __init__(self, session: ModelAwareSession, recorder: StateRecorder) -> None:
        self._session = session
        self._protected = session.protected
        self._recorder = recorder
        self._training_thread_id = threading.get_ident()
        self._first_paths = self._module_paths()
        self._is_replacement = session.warming_up
        resumes = not session.warming_up and session.checkpoints.to_load is not None
        self.settings = ScriptSettings(session.protected, resumes=resumes)

    def _module_paths(self) -> dict[str, list[KeyPath]]:
        protected = self._protected
        names = {storage_key(tensor): name for name, tensor in protected.whole_tensors().items()}
        exported = [pair for name, module in protected.modules.items() for pair in module_paths(name, module)]
        exported += [((name,), one) for name, one in protected.others.items() if isinstance(one, Tensor)]
        paths: dict[str, list[KeyPath]] = {}
        for path, tensor in exported:
            if (name := names.get(storage_key(tensor))) is not None:
                paths.setdefault(name, []).append(path)
        return paths

    def tensors(self) -> dict[str, Tensor]:
        """Return all tensors to save, without copying them.

        With ZeRO, a parameter is saved only by its owner, because a failure may have left the copies stale.
        """
        protected = self._protected
        state = {described.name: tensor for described, tensor in state_tensors(protected)}
        copied = protected.copied_names()
        owned = {name: tensor for name, tensor in model_tensors(protected).items() if name not in copied}
        return owned | state | self._gradients()

    def _gradients(self) -> dict[str, Tensor]:
        if not self._recorder.gradients.reused:
            return {}
        gradients = {name + SUFFIX: one.grad for name, one in self._protected.parameters().items()}
        return {name: one for name, one in gradients.items() if one is not None and not one.is_sparse}

    def state(self, cursor: dict[str, Any] | None, final_barriers: int) -> SavedRankState:
        """Return a copy of everything but the tensors and the state record."""
        protected = self._protected
        gradients = self._recorder.gradients
        return SavedRankState(
            values=protected.values(),
            modes=protected.modes.snapshot(),
            optimizers={name: type(one).__name__ for name, one in protected.optimizers.items()},
            registered=list(protected.others),
            state_tensors=[described for described, _ in state_tensors(protected)],
            gradients=list(self._gradients()) if gradients.reused else None,
            buckets=ddp.known_layouts(),
            position=(cursor, final_barriers, rng.capture()),
            omitted=sorted(protected.copied_names()),
            inexact=[UNPROTECTED] if self._session.checks.disabled else [],
            shardings=gradients.shardings(protected.parameters()) if gradients.reused else {},
            removed_files=sandboxing.removed_files(),
        )

    def state_layout(self) -> StateLayout:
        """Return the structure of the state."""
        protected, state = self._protected, self.state(None, 0)
        paths = self._module_paths() | self._first_paths
        names = {id(parameter): name for name, parameter in protected.parameters().items()}
        return StateLayout(
            shard=self._session.machine.shard,
            tensors={
                name: _state_layout(one, paths.get(name, []))
                for name, one in model_tensors(protected).items()
            },
            parameter_groups={
                owner: [[names[id(one)] for one in group["params"]] for group in optimizer.param_groups]
                for owner, optimizer in protected.optimizers.items()
            },
            omitted=state.omitted,
            optimizers=state.optimizers,
            registered=state.registered,
            state_tensors=state.state_tensors,
            buckets=state.buckets,
            setup=self.settings.encoded,
        )

    def pieces(
        self,
        tensors: Mapping[str, Tensor],
        described: list[StateTensor],
        *,
        copy: bool,
        rank: int | None = None,
    ) -> list[Piece]:
        """Name the tensors for plain PyTorch, and group them so that replicas share as many files as possible."""
        paths = self._module_paths() | self._first_paths
        groups = {name: "gradients" for name in tensors if name.endswith(SUFFIX)}
        for state in described:
            groups[state.name] = f"state of {state.optimizer}"
            parameter_paths = paths.get(state.parameter, ())
            paths[state.name] = [state_path(state.optimizer, state.parameter, state.key, parameter_paths)]
        groups |= dict.fromkeys(
            [*self._recorder.recorded_buffers, *self._protected.diverged.known], "per rank"
        )
        trained = {
            name for name, parameter in self._protected.parameters().items() if not is_frozen(parameter)
        }
        return stage(tensors, paths=paths, groups=groups, trained=trained, rank=rank, copy=copy)

    def stored_layout(self, rank: int) -> StateLayout | None:
        """Fetch the layout that the first worker of `rank` has described."""
        data = self._session.link.fetch("journal", rank, lineage=WHOLE).data
        state_layout = data and ReplayLog.from_bytes(data).state_layout
        return StateLayout.from_bytes(state_layout) if state_layout else None

    def _setup_of(self, rank: int) -> bytes:
        """A replacement's own setup does not count: it may have read edited files, or been built as another rank."""
        is_own = rank == self._session.rank
        if (self._is_replacement or not is_own) and (state_layout := self.stored_layout(rank)) is not None:
            if not is_own:
                return state_layout.setup
            self.settings.encoded, self._is_replacement = state_layout.setup, False
        return self.settings.encoded

    def part(
        self, rank: int, lineage: Lineage, state: SavedRankState, pieces: list[Piece], record: bytes | None
    ) -> CheckpointPart:
        """Assemble the part of `rank`."""
        state = dataclasses.replace(state, setup=self._setup_of(rank))
        return CheckpointPart(
            rank=rank,
            world_size=self._session.world_size,
            step=lineage.step,
            lineage=lineage.digest,
            mode=MODEL_AWARE,
            pieces=pieces,
            blobs={VALUES_BLOB: state.to_bytes(), RECORD_BLOB: record or b""},
            info={NOTES: vars(export_notes(self._protected, self._training_thread_id))},
        )


def _state_layout(tensor: Tensor, paths: list[KeyPath]) -> TensorLayout:
    local = local_part(tensor)
    return TensorLayout(
        dtype=str(local.dtype),
        shape=tuple(local.shape),
        strides=torch.empty_like(local, device="meta").stride(),  # dense, also for an expanded tensor
        on_host=local.is_cpu,
        distribution=distribution_of(tensor),
        paths=paths,
        position=locate(tensor, local.shape),
    )
