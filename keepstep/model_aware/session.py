"""The session of a worker in model-aware mode."""

from __future__ import annotations

import sys
import traceback
from typing import Any

import torch.distributed as dist
import torch.distributed.distributed_c10d as c10d
from torch.optim.optimizer import Optimizer

from keepstep.errors import ProtectionError
from keepstep.model_aware.collectives.interrupt import StepInterrupter
from keepstep.model_aware.collectives.process_group import ElasticGroup
from keepstep.model_aware.collectives.registry import GroupRegistry
from keepstep.model_aware.state.registry import Protected
from keepstep.patching.pytorch import torch_patches
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process.connections.agent_client import Identity
from keepstep.worker.process.errors.error_origin import describe_setup_failure
from keepstep.worker.session.recovery.recovery_steps import connect_group
from keepstep.worker.session.session import Session
from keepstep.worker.session.startup.group_setup import group_setup

IN_OPTIMIZER = (
    "{name} during optimizer.step() (in the optimizer or a step hook), after the step was committed: a failure there "
    "could not be repaired exactly. For protection, communicate before optimizer.step(), or use "
    "--redundancy mirror."
)


def connect_new_group(session: Session, group: Any) -> None:
    """Connect a group that the script has just created."""
    assert session.store is not None
    try:
        # Connecting has a short timeout, and a rank may arrive late: after preparing data, for example.
        limit_s = dist.constants.default_pg_timeout.total_seconds()
        session.store.meet({f"arrived/{group.short_key}": group.size()}, limit_s, discard=True)
        connect_group(session, group)
        if session.device_type == "cuda" and group.inner.needs_eager_setup:
            group.inner.create_communicator()
    except (RuntimeError, ProtectionError, TimeoutError) as error:
        session.groups.abort(f"{describe_setup_failure(error)} (ranks {group.ranks})")
        if session.groups.place is not ScriptPlace.SETUP:
            raise
        session.await_restart()


def guard_new_groups(session: Session) -> None:
    """Apply `group_setup` to each group that PyTorch builds, after it has checked the script's arguments."""
    torch_patches.assign(
        c10d, "_new_process_group_helper", group_setup(session)(c10d._new_process_group_helper)
    )


def inside_optimizer_step() -> bool:
    """Whether the caller runs within `optimizer.step()` or one of its hooks."""
    return any(
        frame.f_globals.get("__name__") == Optimizer.__module__
        for frame, _ in traceback.walk_stack(sys._getframe())
    )


class ModelAwareSession(Session):
    """A session whose training thread abandons a failed step, and recovers at its next safe point."""

    groups: GroupRegistry[ElasticGroup]

    def __init__(self, identity: Identity) -> None:
        super().__init__(identity)
        self.protected = Protected(self.inexact)
        self.groups.on_setup_failure = self.await_restart
        self.groups.on_aborted = StepInterrupter(self.groups).set_aborted
        self.groups.on_unsupported = self.unsupported
        self.groups.on_misplaced = self._on_misplaced_collective

    def _make_groups(self) -> GroupRegistry[ElasticGroup]:
        return GroupRegistry(self.world_size)

    def learn_shard(self) -> None:
        """Derive this rank's shard identity from its protected parameters."""
        shard = self.protected.identity()
        with self.lock:
            self.machine.shard = shard
            if self.machine.has_state:
                self.machine.held_shard = shard

    def _on_misplaced_collective(self, name: str, reason: str) -> None:
        if not self.checks.disabled and inside_optimizer_step():
            self.disable_protection(IN_OPTIMIZER.format(name=name))  # often a library's: never rejected
        else:
            self.unsupported(reason)
