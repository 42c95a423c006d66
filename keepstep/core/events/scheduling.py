"""Events about migrations, backfill jobs and preemption."""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.core.message import AgentEvent, Event, ResentEvent, message
from keepstep.core.types import Exclusion

# ---- migration ------------------------------------------------------------------------------------


@message("MoveRequested")
class MigrationRequested(Event):
    """A live migration of `rank` was requested, to node `to` or, if that is empty, to the best spare."""

    rank: int
    to: str = ""
    reason: str = ""
    by: str = ""


@message("DrainRequested")
class DrainRequested(Event):
    """A drain was requested: migrate all ranks off the node and start nothing new on it."""

    node: str
    reason: str = ""
    by: str = ""


@message("UndrainRequested")
class UndrainRequested(Event):
    """A drained node may be used again."""

    node: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ExclusionsChanged(Event):
    """The record of excluded machines holds `current`. The machines in `ended` expired, or another job lifted them."""

    current: tuple[Exclusion, ...]
    ended: tuple[str, ...] = ()


@message("LeaveAnnounced")
class LeaveAnnounced(AgentEvent):
    """A node's agent was told to shut down and is waiting for its ranks to migrate."""

    node: str
    reason: str


@message("LendReady")
class MigrationSourceReady(ResentEvent):
    """A migration source is serving its state to worker `target` at `address` (reply to `ServeMigration`)."""

    worker: int
    target: int
    address: str


@message("MigrationSourceStopped")
class MigrationSourceStopped(ResentEvent):
    """In transparent mode, a migration source has entered the planned `generation`, and waits for its target."""

    worker: int
    generation: int


@message("MoveReady")
class MigrationTargetReady(ResentEvent):
    """A migration target has built its rank and copied the source's state once (reply to `Prepare`).

    `fits` is True if the copy finished within one step; otherwise the state is copied after the switch. The
    event is sent again if the final copy, for which the source pauses briefly, had a different result.

    In transparent mode, a target that `is_behind` can take the rank, but is still catching up with its data. It
    sends the event again when it has, or with the `failure` for which it cannot.
    """

    worker: int
    rank: int
    bytes: int = 0
    seconds: float = 0.0
    fits: bool = True
    is_behind: bool = False
    failure: str = ""


# ---- backfill jobs --------------------------------------------------------------------------------


@message("FillAdded")
class BackfillAdded(Event):
    """A command was queued to run in `directory`. A higher `priority` starts first and is evicted last."""

    command: tuple[str, ...]
    directory: str
    priority: int = 0
    by: str = ""


@message("FillRemoved")
class BackfillRemoved(Event):
    """A user removed a queued or running backfill job."""

    fill: int


@message("FillEnded")
class BackfillEnded(AgentEvent):
    """All processes of one run of a backfill job have exited.

    Attributes:
        status: Exit status as in `subprocess`, or None if unknown.
        detail: Why it could not be started.
        waited_s: Time from the stop request until the last process exited; 0 if it exited on its own.
    """

    fill: int
    run: int
    status: int | None
    detail: str = ""
    waited_s: float = 0.0


# ---- preemption -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class PreemptibleFound(Event):
    """A `machine` can be preempted from `job` (empty if it is idle). If none was found, `detail` says why."""

    number: int
    job: str = ""
    machine: str = ""
    detail: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachinePreempted(Event):
    """The machine's job was requeued and an agent was started as `agent_job`. On failure, `detail` says why."""

    number: int
    agent_job: str = ""
    detail: str = ""
    seconds: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineReturned(Event):
    """The preempted job was released. On failure, `detail` says why."""

    number: int
    detail: str = ""


PreemptionEvent = PreemptibleFound | MachinePreempted | MachineReturned


@message("GpuChosen")
class GpuChosen(ResentEvent):
    """A rank of a transparent job has reached its first commit point on the device `device_index`.

    `visible` lists the devices of its process, each as a `keepstep.core.devices.GpuReference`.
    """

    worker: int
    device_index: int
    visible: tuple[str, ...]
    launcher_gpu_count: int

    @property
    def gpu(self) -> str:
        return self.visible[self.device_index]
