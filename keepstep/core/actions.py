"""Actions that `JobMachine` returns and the controller executes in order.

The result of anything slow or fallible comes back as an event. `Persist` precedes the actions that depend on
it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from keepstep.core.checkpoints.types import TrainingProgress
from keepstep.core.events import KeepPerRank
from keepstep.core.message import message
from keepstep.core.timeouts import Workload
from keepstep.core.types import Generation, Lineage, ScriptSaves


@message("Persist")
class Persist:
    """Append one entry to the ledger, durably, before the next action.

    `kind`: "job", "generation", "incident", "incident_phase", "incident_closed", "note", "end".
    """

    kind: str
    body: Mapping[str, Any]


@message("StartWorker")
class StartWorker:
    """Start a worker process on a slot. `rank` is exported in its environment, and is None for a spare.

    Attributes:
        bootstrap: How it prepares for transparent mode. "rank" installs the hooks, "restart" also waits for
            its rank before the script starts, and "spare" also enters the sandbox. Empty: not at all.
            "contained" only enters the sandbox, in a model-aware worker that may repeat the setup.
            "unprotected" also makes `keepstep.init()` act as under torchrun.
        world_size: The current size of a job with a range of nodes; 0: that of its `JobSpec`.
        finds_saves: If it becomes rank 0, it sends `ScriptSaveFound`.
        must_load: The script must load the newest of these checkpoints; see `RestartChecked`.
    """

    worker: int
    node: str
    slot: int
    reason: str
    rank: int | None = None
    master_addr: str = ""
    restart_count: int = 0
    bootstrap: Literal["", "rank", "restart", "spare", "contained", "unprotected"] = ""
    world_size: int = 0
    finds_saves: bool = False
    must_load: ScriptSaves | None = None


@message("SweepMirrors")
class SweepMirrors:
    """Tell a node without ranks the step that all ranks of `generation` hold, so that it frees older mirrors."""

    node: str
    generation: int
    published: int


@message("AssignGpus")
class AssignGpus:
    """Tell a node's agent and workers the GPU of each slot, and the device index that each rank's script selects.

    Each of `gpus` is a `keepstep.core.devices.GpuReference`. Without this message, slot n has the n-th GPU.
    """

    node: str
    gpus: tuple[str, ...]
    device_indexes: tuple[int, ...]


@message("StandBy")
class StandBy:
    """Tell an idle worker that it is a spare. With init(symmetric=True) it warms up as `rehearse_rank`."""

    worker: int
    rehearse_rank: int


@message("CheckSpare")
class CheckSpare:
    """Ask an idle worker to repeat its self-test. It replies with `SpareChecked` unless it is given a rank."""

    worker: int


@message("StartDrill")
class StartDrill:
    """Tell an idle spare to repeat a step of `rank`, which serves it at `address`. It replies with `DrillFinished`.

    With `caches_only`, it takes no tensors, and runs the script only to fill the caches of its node.
    With `segment_kind`, it waits for a long step segment of that kind.
    """

    worker: int
    drill: int
    rank: int
    address: str
    timeout_s: float = 3600.0
    caches_only: bool = False
    segment_kind: int | None = None


@message("Lend")
class ServeMigration:
    """Tell a rank's worker to serve its state to worker `target`. It replies with `MigrationSourceReady`."""

    worker: int
    target: int


@message("Prepare")
class Prepare:
    """Tell an idle worker to build the model as `rank`, in its sandbox, and copy the state of worker
    `source`.

    The source serves its state at `address`. The worker replies with `MigrationTargetReady`.
    With `is_early`, this is no migration: the source is silent, and keeps its rank if it returns.
    """

    worker: int
    rank: int
    source: int
    address: str
    is_early: bool = False


@message("StartFill")
class StartBackfill:
    """Start backfill job `fill` on a slot, at the lowest priority.

    `run` counts its starts, and `resume` is set if it has run before. The agent always replies with
    `BackfillEnded`.
    """

    fill: int
    run: int
    node: str
    slot: int
    command: tuple[str, ...]
    directory: str
    resume: bool = False


@message("EndFill")
class StopBackfill:
    """Stop one run of a backfill job: SIGTERM, then SIGKILL to its process group after the grace period."""

    fill: int
    run: int
    node: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ExcludeMachine:
    """Add a machine to the record of exclusions; answered by `ExclusionsChanged`. `manual` marks a user's drain."""

    machine: str
    reason: str
    manual: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class LiftExclusion:
    """Remove a machine from the record of exclusions; answered by `ExclusionsChanged`."""

    machine: str


@message("FindLender")
class FindPreemptible:
    """Find a machine that is idle or runs a low-priority job; answered by `PreemptibleFound`."""

    number: int


@message("TakeMachine")
class PreemptMachine:
    """Requeue `lent_job` (empty if the machine is idle) and start an agent named `node` on the machine.

    Answered by `MachinePreempted`.
    """

    number: int
    machine: str
    lent_job: str
    node: str


@message("GiveBack")
class ReturnMachine:
    """Stop the agent on a preempted machine and release `lent_job`; answered by `MachineReturned`."""

    number: int
    lent_job: str
    agent_job: str = ""


@message("MeasureLink")
class MeasureLink:
    """Measure the bandwidth from `node` to `to`. Nothing blocks on the reply (`LinkMeasured`)."""

    node: str
    to: str


@message("Announce")
class Announce:
    """Send a new generation to its members, which respond by voting, and to fenced workers.

    Attributes:
        peers: Node -> address at which its agent listens for other nodes.
        keepers: Node -> its backup node, which stores the per-rank state of its members. A single-node job
            has none.
        ahead: The switch is planned, so workers enter the generation only when the commit barrier signals it.
        second_keepers: Node -> its second backup node, where there is one.
        mirrors: Rank -> the node whose agent holds its mirror. Other ranks write no mirror.
        mirrors_pending: Which ranks are mirrored will be decided once all have described their state.
        fresh_since: The last generation that started all ranks, for nodes that joined later or missed it.
        workload: The ranks' largest measurements, by which a new worker scales its timeouts.
        hosts: The first of several consecutive ranks -> the node that runs them.
        former_mirrors: Rank -> the node whose copy covers it, until the one in `mirrors` is complete.
        mirror_owners: Rank without a mirror of its own -> the replica whose mirror it shares.
    """

    generation: Generation
    reason: str
    peers: Mapping[str, str] = field(default_factory=dict)
    keepers: Mapping[str, str] = field(default_factory=dict)
    ahead: bool = False
    second_keepers: Mapping[str, str] = field(default_factory=dict)
    mirrors: Mapping[int, str] = field(default_factory=dict)
    mirrors_pending: bool = False
    fresh_since: int = 0
    workload: Workload = field(default_factory=Workload)
    hosts: Mapping[int, str] = field(default_factory=dict)
    former_mirrors: Mapping[int, str] = field(default_factory=dict)
    mirror_owners: Mapping[int, int] = field(default_factory=dict)

    def backups_of(self, node: str) -> dict[str, str]:
        """Return the address of each backup node of `node`."""
        names = (self.keepers.get(node, ""), self.second_keepers.get(node, ""))
        return {name: self.peers[name] for name in names if name != node and self.peers.get(name)}


@message("AnnounceTo")
class AnnounceTo:
    """Send the current announcement to one agent that has just joined."""

    node: str
    announce: Announce


@message("Probe")
class Probe:
    """Ask the agent of node `by` to connect to the agent of `node` at `peer`, within `timeout_s`."""

    node: str
    peer: str
    by: str
    timeout_s: float


@message("DropAgent")
class DropAgent:
    """Disconnect a node's agent, which forces it to rejoin and report its live workers."""

    node: str
    reason: str


@message("Release")
class Release:
    """Tell workers that training has ended, so they leave the loop without waiting for their peers.

    `abort` also aborts their process groups. Without it they leave only when they would wait at the commit barrier
    or for a recovery, so a checkpoint in progress is not disturbed.
    """

    workers: tuple[int, ...]
    abort: bool = True


@message("InterruptStep")
class InterruptStep:
    """Make a rank treat its collectives as failed, so that it commits no step until the next generation."""

    worker: int
    reason: str


@message("ExpireTimeout")
class ExpireTimeout:
    """Let the process group's timeout that has passed in a rank take the effect that it has under torchrun."""

    worker: int


@message("RefuseRetry")
class RefuseRetry:
    """Answer `ExceptionRaised`: the worker's script ends as it would without Keepstep."""

    worker: int


@message("SetProtected")
class SetProtected:
    """Tell the workers of `node` ("": of every node) whether a failure of any rank would be repaired."""

    protected: bool
    node: str = ""


@message("KillWorker")
class KillWorker:
    """Kill a worker's process group: send `signal`, then SIGKILL after `grace_s` seconds (0: immediately)."""

    worker: int
    reason: str
    grace_s: float = 0.0
    signal: str = "SIGTERM"  # sent at the start of the grace period
    is_hung: bool = False  # its diagnostics are saved first


@message("SignalRehearsal")
class SignalRehearsal:
    """Tell a rank to signal a rehearsal in the commit barrier of `step` or a later one. It may be repeated."""

    worker: int
    generation: int
    step: int


@message("CancelRehearsal")
class CancelRehearsal:
    """Tell a rank to commit `step` after all, and to drop a `SignalRehearsal` up to that step."""

    worker: int
    step: int


@message("AcceptStep")
class AcceptStep:
    """Tell a rank to enter the commit barrier of `step` (reply to `StepDiffered`)."""

    worker: int
    step: int


@message("SaveCheckpoint")
class SaveCheckpoint:
    """Tell a rank to signal a save in the commit barrier. It replies with `CheckpointStarted`.

    Attributes:
        serial: Identifies the request, which may be repeated.
        multiple_of: Wait for a step count that is a multiple of this.
        stop: All ranks stop training at the saved step.
        grows: They stop to restart on more nodes, and the job does not end.
    """

    worker: int
    serial: int
    multiple_of: int = 1
    stop: bool = False
    grows: bool = False


@message("ContinueTraining")
class ContinueTraining:
    """Tell a rank not to wait after the save `name`, because the job does not grow after all."""

    worker: int
    name: str


@message("RescueCheckpoint")
class RescueCheckpoint:
    """Tell a survivor to give up training, and to write the parts of `ranks` into checkpoint `name`.

    The first request has no name, lists the missing ranks, and is answered by `CheckpointOffered`.
    """

    worker: int
    name: str = ""
    ranks: tuple[int, ...] = ()


@message("DeliverSignal")
class DeliverSignal:
    """Tell a worker that no save is pending any more, so that a stop signal takes effect."""

    worker: int
    signal: str = "SIGTERM"


@message("FindCheckpoints")
class FindCheckpoints:
    """Tell an agent to delete incomplete checkpoints and list the others. It replies with `CheckpointsFound`.

    With `abandon`, it first marks them all as abandoned. Such checkpoints are never listed.
    """

    node: str
    serial: int
    abandon: bool = False


@message("CommitCheckpoint")
class CommitCheckpoint:
    """Tell an agent to write a checkpoint's manifest and delete old ones. It replies with `CheckpointCommitted`."""

    node: str
    name: str
    step: int
    lineage: str
    mode: str
    world_size: int = 0  # 0: that of the `JobSpec`


@message("DiscardCheckpoint")
class DiscardCheckpoint:
    """Tell an agent to delete the files of a failed save, unless it was committed after all."""

    node: str
    name: str


@message("RecordProgress")
class RecordProgress:
    """Tell an agent to store the job's progress in the checkpoint directory."""

    node: str
    progress: TrainingProgress


@message("SaveFromMemory")
class SaveFromMemory:
    """Tell an agent to write the parts of dead ranks at `lineage` into checkpoint `name`. It replies with `MemorySaved`.

    The first request has neither, and is answered by `MemoryOffered`.

    Attributes:
        sources: For each rank to save, the rank under which its mirror or stash is stored.
    """

    node: str
    serial: int
    sources: Mapping[int, int]
    name: str = ""
    lineage: Lineage | None = None


@message("StayForCheckpoint")
class StayForCheckpoint:
    """Tell an agent that the job is saving before it stops, so that it waits instead of leaving."""

    node: str


@message("Say")
class Log:
    """Write a line to the controller's log and to the console.

    Attributes:
        level: "info", "warning", "error", or "debug" for a line that no console shows.
        brief: Replaces `text` on a console that is not verbose. It says whether the job is protected, what a
            failure has cost or what the user must do, and is empty if `text` says none of that.
    """

    text: str
    level: str = "info"
    brief: str | None = None


@message("EndJob")
class EndJob:
    """Stop all remaining processes and exit with `exit_code`."""

    exit_code: int
    reason: str


Action = (
    Persist
    | StartWorker
    | AssignGpus
    | SweepMirrors
    | StandBy
    | InterruptStep
    | CheckSpare
    | StartDrill
    | KeepPerRank
    | ServeMigration
    | Prepare
    | StartBackfill
    | StopBackfill
    | ExcludeMachine
    | LiftExclusion
    | FindPreemptible
    | PreemptMachine
    | ReturnMachine
    | MeasureLink
    | Announce
    | AnnounceTo
    | Probe
    | DropAgent
    | Release
    | ExpireTimeout
    | RefuseRetry
    | SetProtected
    | KillWorker
    | SignalRehearsal
    | CancelRehearsal
    | AcceptStep
    | SaveCheckpoint
    | ContinueTraining
    | RescueCheckpoint
    | DeliverSignal
    | FindCheckpoints
    | CommitCheckpoint
    | DiscardCheckpoint
    | RecordProgress
    | SaveFromMemory
    | StayForCheckpoint
    | Log
    | EndJob
)

# Actions that the agent only forwards to the worker.
FOR_ONE_WORKER = (
    InterruptStep,
    ExpireTimeout,
    RefuseRetry,
    CheckSpare,
    StartDrill,
    KeepPerRank,
    ServeMigration,
    Prepare,
    SignalRehearsal,
    CancelRehearsal,
    AcceptStep,
    SaveCheckpoint,
    ContinueTraining,
    RescueCheckpoint,
    DeliverSignal,
)
FOR_CHECKPOINT_SERVICE = (
    FindCheckpoints,
    CommitCheckpoint,
    DiscardCheckpoint,
    RecordProgress,
    StayForCheckpoint,
)
FOR_BACKFILL_JOBS = (StartBackfill, StopBackfill)
