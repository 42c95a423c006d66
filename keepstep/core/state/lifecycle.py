"""The job's phase, its transitions, and the state of a job that is finishing.

    NEW -> STARTING <-> RUNNING -> FINISHING -> OVER

ENDING and STOPPING can interrupt any phase before OVER. A job that is FINISHING or ENDING returns to STARTING if it
restarts its ranks instead. A stop is final.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

from keepstep.core.actions import EndJob
from keepstep.core.causes import EndCause

FINISHED = "all ranks have finished"  # the reason of an ordinary end


class JobPhase(Enum):
    """The phase selects the rules that `keepstep.core.job.decisions` applies."""

    NEW = auto()  # the ledger has no entry yet
    STARTING = auto()  # no generation is in effect, and all ranks must start from the top of the script
    RUNNING = auto()  # a generation is in effect: its ranks set up, train or recover
    FINISHING = auto()  # a rank has passed the last step, and the job waits for all ranks to exit
    ENDING = auto()  # the script has failed, and the job waits for its exit status
    STOPPING = auto()  # the job was told to stop, and waits for its workers to exit
    OVER = auto()

    @property
    def is_exiting(self) -> bool:
        """Whether the job has an exit code, which may still be pending."""
        return self in (JobPhase.ENDING, JobPhase.STOPPING, JobPhase.OVER)

    @property
    def is_past_training(self) -> bool:
        """Whether the ranks take no further step, so that none is replaced."""
        return self is JobPhase.FINISHING or self.is_exiting


@dataclass(slots=True, kw_only=True)
class PendingExit:
    """A pending exit with `exit_code`, no later than `until_s`.

    `awaits` is the worker whose exit status becomes the job's, if any, unless it `keeps_exit_code`. For `by`,
    `signal`, `cause` and `save_failed`, see `JobState.end`.
    """

    exit_code: int
    reason: str
    until_s: float
    awaits: int | None = None
    keeps_exit_code: bool = False
    follows_save: bool = False  # the survivors have already been asked to save
    by: str = ""
    signal: str = ""
    cause: EndCause | None = None
    save_failed: bool = False


@dataclass(slots=True, kw_only=True)
class Lifecycle:
    """The job's phase. Only the methods of this class change it.

    A phase that is interrupted keeps its data. For example, a job that is stopped while FINISHING is STOPPING, but
    must still record that it has completed its steps.

    Attributes:
        finishing: Whether a rank has passed the last step.
        ending: The exit that a failure of the script has asked for.
        stopping: The exit that a stop request has asked for.
        over: How the job has ended.
        unsaved_steps: The committed steps that no checkpoint held then.
    """

    _base_phase: JobPhase = JobPhase.NEW  # NEW, STARTING or RUNNING
    finishing: bool = False
    ending: PendingExit | None = None
    stopping: PendingExit | None = None
    over: EndJob | None = None
    unsaved_steps: int = 0

    @property
    def phase(self) -> JobPhase:
        if self.over is not None:
            return JobPhase.OVER
        if self.stopping is not None:
            return JobPhase.STOPPING
        if self.ending is not None:
            return JobPhase.ENDING
        if self.finishing:
            return JobPhase.FINISHING
        return self._base_phase

    @property
    def restarting(self) -> bool:
        """Whether no generation is in effect. That stays true if STARTING is interrupted."""
        return self._base_phase is not JobPhase.RUNNING

    @property
    def pending_exit(self) -> PendingExit | None:
        """The exit that has made the job STOPPING or ENDING."""
        return self.stopping or self.ending

    def begin(self) -> None:
        if self._base_phase is JobPhase.NEW:
            self._base_phase = JobPhase.STARTING

    def start_running(self) -> None:
        self._base_phase = JobPhase.RUNNING

    def restart(self) -> None:
        self._base_phase = JobPhase.STARTING

    def begin_finishing(self) -> None:
        self.finishing = True

    def cancel_finishing(self) -> None:
        self.finishing = False

    def begin_ending(self, pending_exit: PendingExit) -> None:
        self.ending = pending_exit

    def cancel_ending(self) -> None:
        self.ending = None

    def begin_stopping(self, pending_exit: PendingExit) -> None:
        self.stopping = pending_exit

    def end(self, result: EndJob, unsaved_steps: int = 0) -> None:
        self.over = result
        self.unsaved_steps = unsaved_steps


@dataclass(slots=True, kw_only=True)
class FinishState:
    """The state of `keepstep.core.job.ending.shutdown` after the last step.

    Attributes:
        final_step: The total number of steps, or 0 while it is unknown.
        cut_short: By rank, a worker that died after the last step and cannot be replaced, because its peers have
            exited.
        release_at_s: When to release the workers that are still in the final commit barrier.
        status_until_s: How long to wait for the exit status of workers that are gone.
    """

    final_step: int = 0
    cut_short: dict[int, int] = field(default_factory=dict)
    release_at_s: float | None = None
    status_until_s: float | None = None

    def cancel(self) -> None:
        """Forget the end of a script that starts again."""
        self.final_step = 0
        self.cut_short = {}
        self.status_until_s = None

    def script_left(self, step: int) -> None:
        """Take the step at which the script has left early as the job's last."""
        self.final_step = step
