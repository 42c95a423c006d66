"""What the controller knows about checkpoints. The rules that use it are in `keepstep.core.job.checkpointing`."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from keepstep.core.actions import SaveFromMemory
from keepstep.core.causes import EndCause
from keepstep.core.checkpoints.types import StoredCheckpoint, TrainingProgress
from keepstep.core.events import OwnCheckpointChecked
from keepstep.core.state.lifecycle import PendingExit
from keepstep.core.types import Lineage

NOTE = "checkpoint"  # `about` of the ledger's notes
MAX_CLOSED_SAVES = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class LastSaveOutcome:
    """How a last save has ended. `text` is a clause for the job's last line."""

    is_saved: bool
    text: str


@dataclass(slots=True, kw_only=True)
class Save:
    """A checkpoint that is being written.

    Attributes:
        trigger: "interval", "stop", "rescue" or "resize".
        writers: The worker that writes each rank's part.
        reported: The ranks whose write has ended, successfully or not.
        committer: The node that was told to write the manifest.
        error: Why it has failed. It stays open until the other ranks have stopped writing.
        is_from_memory: Agents write the parts in place of the `writers`.
    """

    name: str
    step: int
    trigger: str
    generation: int
    writers: Sequence[int]
    started_s: float
    until_s: float
    lineage: str | None = None
    reported: set[int] = field(default_factory=set)
    bytes: int = 0
    stall_s: float = 0.0
    committer: str = ""
    repeat_s: float = 0.0
    error: str = ""
    is_from_memory: bool = False
    members_version: int = -1  # when the writers were last checked

    @property
    def is_last(self) -> bool:
        """Whether it decides the outcome of a `LastSave`."""
        return self.trigger in ("stop", "rescue")


@dataclass(slots=True, kw_only=True)
class SaveRequest:
    """A request that a rank has yet to signal in the commit barrier. It is repeated at `repeat_s`."""

    serial: int
    generation: int
    multiple_of: int
    stop: bool
    repeat_s: float = 0.0


@dataclass(slots=True, kw_only=True)
class EmergencySaveOffers:
    """Survivors that were asked what they could save.

    Attributes:
        asked: Those that have yet to answer.
        offers: The steps and lineages of the others.
        offers_due_s: When a stop next considers saving without those that are `asked`.
    """

    until_s: float | None  # None once the writers are chosen
    asked: set[int] = field(default_factory=set)
    offers_due_s: float = math.inf
    offers: dict[int, tuple[int, str]] = field(default_factory=dict)
    was_declined: bool = False  # a survivor cannot vouch for its state, which its mirror may hold too


@dataclass(slots=True, kw_only=True)
class MemorySave:
    """One round of requests to save from the agents' memory.

    Attributes:
        pending: The nodes that have not answered. They are asked again at `repeat_s`.
        common: The lineages that all answers so far have listed.
        name: The checkpoint, in the round that writes it.
    """

    serial: int
    requests: dict[str, SaveFromMemory]
    pending: set[str]
    repeat_s: float = 0.0
    common: set[Lineage] | None = None
    name: str = ""


@dataclass(slots=True, kw_only=True)
class LastSave:
    """The save that precedes the job's exit, a rollback, or its restart on fewer nodes if it `shrinks`.

    Attributes:
        signal: The stop signal to forward afterwards; empty if the job is giving up.
        stop_reason: As `StopRequested.reason`.
        by: As in `JobState.end`.
        cause: As in `JobState.end`.
        resolution: That of the open incident, if the job ends afterwards.
        ending: The script's failure, whose handling continues afterwards.
        needs_replicas: A rank may have failed within its update, so its mirror is not trusted.
        may_not_resume: A replacement could not restore a snapshot of this job, so its steps count as lost.
        step_due_s: When a stop next considers an emergency save in place of the running step's save.
        logged_wait: The last line about what keeps a stop from saving.
        outcome: None until the save has ended.
        is_repeat: An earlier controller began the emergency save, and may have left files under its name.
    """

    exit_code: int
    reason: str
    signal: str = ""
    stop_reason: str = ""
    until_s: float = math.inf
    by: str = ""
    cause: EndCause | None = None
    resolution: str = "unresolved"
    ending: PendingExit | None = None
    rolls_back: bool = False
    needs_replicas: bool = False
    may_not_resume: bool = False
    step_due_s: float | None = None
    logged_wait: str = ""
    emergency_save: EmergencySaveOffers | None = None
    memory_save: MemorySave | None = None
    outcome: LastSaveOutcome | None = None
    shrinks: bool = False
    is_repeat: bool = False

    @property
    def restarts(self) -> bool:
        """Whether the job goes on afterwards, with new workers."""
        return self.shrinks or self.rolls_back

    def body(self) -> dict[str, Any]:
        """Return the fields with which a new controller repeats the save."""
        names = (
            "exit_code",
            "reason",
            "signal",
            "stop_reason",
            "by",
            "cause",
            "resolution",
            "rolls_back",
            "needs_replicas",
            "may_not_resume",
        )
        return {name: getattr(self, name) for name in names}


@dataclass(slots=True, kw_only=True)
class Search:
    """A pending listing of the checkpoint directory."""

    serial: int
    until_s: float
    node: str = ""
    repeat_s: float = 0.0


@dataclass(slots=True, kw_only=True)
class ResumeChoice:
    """Whether the next start loads the snapshot `name`, or leaves it to the script to load `own_path`.

    Attributes:
        step: The step of the chosen state, as the snapshot's run has numbered them.
    """

    name: str
    own_path: str | None
    step: int


@dataclass(slots=True, kw_only=True)
class EarlyExit:
    """How a script has left at `step`, right after a resume. The other fields are those of `JobState.end`."""

    exit_code: int
    reason: str
    by: str
    step: int


@dataclass(slots=True, kw_only=True)
class DeferredSignal:
    """A worker's signal, which takes effect at `until_s`. One that `stops` ends the job if every rank has one."""

    name: str
    until_s: float
    stops: bool


@dataclass(slots=True, kw_only=True)
class CheckpointTotals:
    """The checkpoint notes of a ledger, summed up. Live and finished jobs show the same numbers."""

    saved: int = 0
    failed: int = 0
    resumes: int = 0
    rollbacks: int = 0
    steps_lost: int = 0  # in rollbacks and since the previous run
    newest: Mapping[str, Any] | None = None  # the checkpoint that a rollback would load, unless it has NaN
    resumed: Mapping[str, Any] | None = None  # the note about the previous run
    changed: Mapping[str, Any] | None = None  # the last note about applied changes
    ignored: Mapping[str, Any] | None = None  # the last note about changes that the checkpoint overrides
    last_error: str = ""  # unless a save has succeeded since

    def add(self, note: Mapping[str, Any]) -> None:
        """Count one note."""
        match note.get("event"):
            case "saved":
                self.saved, self.newest, self.last_error = self.saved + 1, _without_kind(note), ""
            case "failed":
                self.failed, self.last_error = self.failed + 1, str(note["reason"])
            case "reloaded":
                self.newest = {"name": note["name"], "step": note["step"]}
            case "abandoned":
                self.newest = None
            case "changed":
                self.changed = _without_kind(note)
            case "ignored":
                self.ignored = _without_kind(note)
            case "resumed" | "rolled_back" as event:
                self.steps_lost += int(note["steps_lost"])
                self.newest = {"name": note["name"], "step": note["step"]} if note["name"] else None
                if event == "resumed":
                    self.resumes, self.resumed = self.resumes + 1, _without_kind(note)
                else:
                    self.rollbacks += 1

    def body(self, directory: str) -> dict[str, Any]:
        """Return the status as JSON data. Only a running job knows the fields that are empty here."""
        live = {"interval_s": None, "interval_steps": None, "saving": None, "obstacle": ""}
        return {"directory": directory, **live, **asdict(self)}


def _without_kind(note: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in note.items() if key not in ("about", "event")}


@dataclass(slots=True, kw_only=True)
class CheckpointState:
    """The state of saving and resuming.

    Attributes:
        node: The node whose agent accesses the directory.
        found: The candidates for the next fresh generation, best first. None until they are listed.
        rejected: Checkpoint -> why it is not loaded.
        previous: The progress that the directory held when it was last listed.
        abandons: The next listing first marks the snapshots in the directory as abandoned.
        own_checks: What the members have reported about the script's own checkpoint.
        choice: The result of those reports, until all ranks have started.
        expected_step: A resumed script that leaves before this step has not reached the end of its training.
        early_exit: Such an exit, until the script has started again.
        loaded_size: The world size that saved the checkpoint being loaded, if it is not the job's; else 0.
        reached: The committed steps before the current restart.
        loading: The members that have yet to load the checkpoint. None once all ranks have started.
        applied, ignored: The changes that the other members have reported with it.
        started: Whether the ranks of this run have ever started.
        closed: Recent saves -> whether they were committed, to recognize repeated reports.
        next_s: When the next save is due; None before the first is scheduled.
        urgent: The next save does not wait for its step.
        signalled: Worker -> its deferred signal.
        signalled_nodes: Node -> when it stops waiting for the others' signals.
    """

    totals: CheckpointTotals = field(default_factory=CheckpointTotals)
    node: str = ""
    search: Search | None = None
    found: list[StoredCheckpoint] | None = None
    rejected: dict[str, str] = field(default_factory=dict)
    previous: TrainingProgress | None = None
    abandons: bool = False
    own_checks: dict[int, OwnCheckpointChecked] = field(default_factory=dict)
    choice: ResumeChoice | None = None
    expected_step: int = 0
    early_exit: EarlyExit | None = None
    loaded_size: int = 0
    reached: int = 0
    loading: set[int] | None = field(default_factory=set)
    applied: list[str] = field(default_factory=list)
    ignored: list[str] = field(default_factory=list)
    started: bool = False
    request: SaveRequest | None = None
    saves: dict[str, Save] = field(default_factory=dict)
    closed: dict[str, bool] = field(default_factory=dict)
    next_s: float | None = None
    urgent: bool = False
    failures_in_a_row: int = 0
    obstacle: str | None = None
    last: LastSave | None = None
    signal: str = "SIGTERM"
    signalled: dict[int, DeferredSignal] = field(default_factory=dict)
    signalled_nodes: dict[str, float] = field(default_factory=dict)
    trained_s: float = 0.0
    losses: int = 0
    recorded_s: float | None = None  # when the progress was last stored
    recorded_step: int = -1
    _serial: int = 0

    @property
    def saved_step(self) -> int:
        """The step that a rollback would return to."""
        return 0 if self.totals.newest is None else int(self.totals.newest["step"])

    def new_serial(self, now_s: float) -> int:
        """Return a request's identifier. It is based on the time, so that a new controller does not repeat one."""
        self._serial = max(self._serial + 1, int(now_s * 1000))
        return self._serial

    def save_soon(self, now_s: float) -> None:
        """Have the next step saved, unless a save is running."""
        if not self.saves:
            self.next_s = now_s
            self.urgent = True

    def cancel_search(self) -> None:
        self.search = None

    def clear_request(self) -> None:
        self.request = None

    def clear_last_save(self) -> None:
        self.last = None

    def set_trigger(self, name: str, trigger: str) -> None:
        """Record what a save is for, unless it is already over."""
        if name in self.saves:
            self.saves[name].trigger = trigger

    def note_loaded_size(self, checkpoint: StoredCheckpoint | None, world_size: int) -> None:
        """Remember the size that saved the checkpoint, if the ranks are about to load it with another."""
        if checkpoint is None or checkpoint.world_size == world_size:
            self.loaded_size = 0
        else:
            self.loaded_size = checkpoint.world_size

    def close(self, name: str, *, committed: bool) -> None:
        """Forget a save, except for its outcome."""
        self.saves.pop(name, None)
        self.closed[name] = committed
        if len(self.closed) > MAX_CLOSED_SAVES:
            del self.closed[next(iter(self.closed))]

    def progress(
        self, job: str, step: int, state: str, now_s: float, ended_by: str | None = None
    ) -> TrainingProgress:
        """Return the progress to store now."""
        if self.recorded_s is not None:
            self.trained_s += now_s - self.recorded_s
        self.recorded_s, self.recorded_step = now_s, step
        return TrainingProgress(
            job=job,
            step=max(step, self.saved_step),
            state=state,
            trained_s=self.trained_s,
            losses=self.losses,
            checkpoint=None if self.totals.newest is None else self.totals.newest["name"],
            ended_by=ended_by,
        )
