"""Events about saving and loading checkpoints, and the signals that trigger a save."""

from __future__ import annotations

from typing import Literal

from keepstep.core.checkpoints.types import StoredCheckpoint, TrainingProgress
from keepstep.core.message import AgentEvent, ExitReason, ResentEvent, message
from keepstep.core.types import Lineage


@message("CheckpointStarted")
class CheckpointStarted(ResentEvent):
    """The ranks have begun to save `step`, as this worker was asked to arrange (reply to `SaveCheckpoint`)."""

    worker: int
    name: str
    step: int
    stop: bool = False
    grows: bool = False


@message("PriorUpdatesCounted")
class PriorUpdatesCounted(ResentEvent):
    """By how many `updates` an unmodified script's optimizer is ahead of the job's step, from its own checkpoint."""

    worker: int
    updates: int


@message("CheckpointWritten")
class CheckpointWritten(ResentEvent):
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


@message("CheckpointOffered")
class CheckpointOffered(ResentEvent):
    """A survivor could save `step` (reply to `RescueCheckpoint`). None means that it has no usable state."""

    worker: int
    step: int | None
    lineage: str = ""


@message("MemoryOffered")
class MemoryOffered(AgentEvent):
    """The agents hold a snapshot and the tensors of each requested rank at `lineages` (reply to `SaveFromMemory`)."""

    node: str
    serial: int
    lineages: tuple[Lineage, ...]


@message("MemorySaved")
class MemorySaved(AgentEvent):
    """A node has written all requested parts, or either kind of `SaveFromMemory` has failed with `error`."""

    node: str
    serial: int
    bytes: int = 0
    error: str = ""


@message("CheckpointRestored")
class CheckpointRestored(ResentEvent):
    """A member of a fresh generation has verified and loaded its part of the checkpoint.

    Attributes:
        applied: The differences from the job that saved it which have taken effect.
        ignored: Those that the checkpoint overrides.
    """

    worker: int
    step: int
    applied: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()


@message("CheckpointRejected")
class CheckpointRejected(ExitReason):
    """A member cannot load a checkpoint. Unless it is `damaged`, an older one would fail in the same way."""

    worker: int
    name: str
    reason: str
    damaged: bool


OwnCheckpointOutcome = Literal["unaffected", "ignored", "loaded", "unusable"]


@message("OwnCheckpointChecked")
class OwnCheckpointChecked(ResentEvent):
    """The setup of a member that resumes a snapshot has shown whether the script continues from its own checkpoint.

    Attributes:
        outcome: Unless it is "unaffected", the worker cannot restore the snapshot, and waits to be ended.
        path: A file of that checkpoint.
        updates_ahead: Its optimizer's step counter less the snapshot's, if both have one.
    """

    worker: int
    outcome: OwnCheckpointOutcome
    path: str | None = None
    updates_ahead: int | None = None


@message("CheckpointCommitted")
class CheckpointCommitted(AgentEvent):
    """An agent has written a checkpoint's manifest, or failed with `error` (reply to `CommitCheckpoint`)."""

    node: str
    name: str
    error: str = ""
    has_nan: bool = False  # in a trained weight


@message("CheckpointsFound")
class CheckpointsFound(AgentEvent):
    """The contents of the checkpoint directory, newest first, or the `error` (reply to `FindCheckpoints`)."""

    node: str
    serial: int
    checkpoints: tuple[StoredCheckpoint, ...] = ()
    progress: TrainingProgress | None = None
    error: str = ""


@message("SignalDeferred")
class SignalDeferred(ResentEvent):
    """A worker has received a stop signal, and keeps training until `DeliverSignal`. The script may have a handler."""

    worker: int
    signal: str = "SIGTERM"
    has_handler: bool = False


@message("NodeSignalled")
class NodeSignalled(AgentEvent):
    """A node's launcher has received a stop signal, and waits briefly in case the whole job is stopping."""

    node: str
    signal: str
    draining: bool = False


CheckpointEvent = (
    CheckpointStarted
    | CheckpointWritten
    | CheckpointOffered
    | MemoryOffered
    | MemorySaved
    | CheckpointRestored
    | CheckpointRejected
    | OwnCheckpointChecked
    | CheckpointCommitted
    | CheckpointsFound
    | SignalDeferred
    | NodeSignalled
)
