"""Events about the end of a script, and the controller's own events."""

from __future__ import annotations

from keepstep.core.causes import EndCause
from keepstep.core.message import Event, ExitReason, GenerationEvent, ResentEvent, message

# ---- the end of a script --------------------------------------------------------------------------


@message("ScriptFailed")
class ScriptFailed(ExitReason):
    """User code raised an exception in an otherwise healthy step.

    `hardware` is True if the exception is classified as a machine fault (CUDA, NCCL, I/O).
    """

    worker: int
    summary: str
    traceback: str
    hardware: bool = False
    step: int = 0
    published: int = 0
    internal: bool = False  # raised by Keepstep's own code, not the script's
    exits: bool = True  # False if the controller has found the worker blocked for good


@message("ExceptionRaised")
class ExceptionRaised(ResentEvent):
    """An exception without a sign of a broken GPU ends a rank's script, in code that a replacement would repeat.

    The worker waits to be killed, or for `RefuseRetry`. It would exit with `exit_code`.
    """

    worker: int
    summary: str
    traceback: str
    exit_code: int = 1
    step: int = 0
    published: int = 0
    storage_error: str = ""  # the evidence of a storage outage, if any
    hardware: bool = False  # that evidence is an I/O error, for which a worker is replaced at once


@message("RehearsalRequested")
class RehearsalRequested(Event):
    """The user `by` has asked for a rehearsal."""

    by: str = ""


@message("StepRejected")
class StepRejected(GenerationEvent):
    """This worker waits instead of committing `step`, for a rehearsal or because some rank's gradients hold NaN.

    Attributes:
        has_nan: Its own gradients hold NaN or infinity.
        is_loss_finite: None if it has seen no loss.
        is_stored: An agent holds its committed tensors, where a successor finds them.
        is_agreed: A commit barrier has told all ranks, so the others report too.
        unrepeatable_reason: Why it must not be restarted for a rehearsal.
        stash_s: The time since the barrier.
    """

    worker: int
    generation: int
    step: int
    published: int = 0
    has_nan: bool = True
    is_loss_finite: bool | None = None
    is_stored: bool = True
    is_agreed: bool = True
    is_rehearsal: bool = False
    unrepeatable_reason: str | None = None
    stash_s: float = 0.0


@message("StorageFailed")
class StorageFailed(ExitReason):
    """A worker without a rank's state exits, because it cannot read a file that its warm-up needs."""

    worker: int
    summary: str


@message("UsageRefused")
class UsageRejected(ExitReason):
    """The library rejected the script's use of it. `message` is the one-line usage error."""

    worker: int
    message: str


@message("ScriptEnded")
class ScriptEnded(ExitReason):
    """A member's script is exiting before the final commit barrier, through `sys.exit` or by reaching its
    end.

    The exit status follows in `WorkerExited`. `refusal` is the usage error to report if that status is 0.
    """

    worker: int
    refusal: str = ""
    step: int = 0
    published: int = 0


@message("WorkerFinished")
class WorkerFinished(ResentEvent):
    """A worker passed the final commit barrier and its script ended, so every rank has completed all steps.

    `generation` is the one in which it and all other members passed the barrier, or None if unknown.
    """

    worker: int
    step: int
    generation: int | None = None


# ---- the controller -------------------------------------------------------------------------------


@message("PersistFailed")
class PersistFailed(Event):
    """The ledger could not be written, for example because the disk is full. Training continues."""

    reason: str


@message("PersistResumed")
class PersistResumed(Event):
    """The ledger can be written again. `missing` counts the entries that this controller has lost."""

    missing: int


API_STOP = "API"  # `StopRequested.signal` of a planned stop, through the HTTP API


@message("StopRequested")
class StopRequested(Event):
    """The user or a scheduler asked the job to stop.

    `signal` is the signal's name, and `hard` skips the grace period. `refusal` is a usage error, set when the
    launcher stops a job whose options cannot work. `reason` is the one that a request to the API has given.
    `cause` goes into the ledger's end entry.
    """

    signal: str = ""
    hard: bool = False
    refusal: str = ""
    reason: str = ""
    cause: EndCause | None = None


@message("Ticked")
class Ticked(Event):
    """A timer fired, so deadlines should be checked."""
