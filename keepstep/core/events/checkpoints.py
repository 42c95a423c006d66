"""Events about saving and loading checkpoints, and the signals that trigger a save."""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.core.checkpoints.types import StoredCheckpoint, TrainingProgress


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointStarted:
    """The ranks have begun to save `step`, as this worker was asked to arrange (reply to `SaveCheckpoint`)."""

    worker: int
    name: str
    step: int
    stop: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointWritten:
    """A worker has written the part of `rank`, or failed with `error`. `stall_s` is the training time lost."""

    worker: int
    name: str
    rank: int
    step: int
    lineage: str
    bytes: int = 0
    stall_s: float = 0.0
    seconds: float = 0.0
    error: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointOffered:
    """A survivor could save `step` (reply to `RescueCheckpoint`). None means that it has no usable state."""

    worker: int
    step: int | None
    lineage: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointRestored:
    """A member of a fresh generation has verified and loaded its part of the checkpoint."""

    worker: int
    step: int


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointRejected:
    """A member cannot load a checkpoint. Unless it is `damaged`, an older one would fail in the same way."""

    worker: int
    name: str
    reason: str
    damaged: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointCommitted:
    """An agent has written a checkpoint's manifest, or failed with `error` (reply to `CommitCheckpoint`)."""

    node: str
    name: str
    error: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointsFound:
    """The contents of the checkpoint directory, newest first, or the `error` (reply to `FindCheckpoints`)."""

    node: str
    serial: int
    checkpoints: tuple[StoredCheckpoint, ...] = ()
    progress: TrainingProgress | None = None
    error: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class SignalDeferred:
    """A worker has received SIGTERM, and keeps training until `DeliverSignal`."""

    worker: int


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSignalled:
    """A node's launcher has received a stop signal, and waits briefly in case the whole job is stopping."""

    node: str
    signal: str
    draining: bool = False


# Sent by workers, and forwarded by their agents.
CHECKPOINT_REPORTS = (
    CheckpointStarted,
    CheckpointWritten,
    CheckpointOffered,
    CheckpointRestored,
    CheckpointRejected,
    SignalDeferred,
)
CheckpointEvent = (
    CheckpointStarted
    | CheckpointWritten
    | CheckpointOffered
    | CheckpointRestored
    | CheckpointRejected
    | CheckpointCommitted
    | CheckpointsFound
    | SignalDeferred
    | NodeSignalled
)
