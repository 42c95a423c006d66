"""Events that `JobMachine.step(event, now_s)` accepts, produced by the controller and the simulator.

Events are past-tense facts, timed by the caller's clock. Two fields recur: `step` is the number of steps that
one worker has committed, and `published` is the number that all ranks are known to have committed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from keepstep.core.checkpoints.types import StoredCheckpoint, TrainingProgress
from keepstep.core.types import StatePart

# ---- agents and nodes ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentJoined:
    """A node's agent connected or reconnected. It reports idle workers again with `WorkerIdle`.

    Attributes:
        workers: Its live workers.
        exited: Worker -> exit status, as far as the agent remembers.
        finished: Workers that passed the final commit barrier, according to their shared-memory segments.
        labels: Node labels, used for placement.
        peer: The address at which other nodes reach this agent. The controller only passes it on.
        fills: Backfill job -> run, for each run whose exit the agent has reported or will report.
        pids: Worker -> process ID, for display.
        mirrors: The ranks whose mirrors it holds, or None if unknown.
    """

    node: str
    slots: int
    workers: tuple[int, ...] = ()
    exited: Mapping[int, int] = field(default_factory=dict)
    finished: tuple[int, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    peer: str = ""
    fills: Mapping[int, int] = field(default_factory=dict)
    pids: Mapping[int, int] = field(default_factory=dict)
    mirrors: tuple[int, ...] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentDisconnected:
    """An agent's connection closed. Its workers may still be running, and it may rejoin."""

    node: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentLost:
    """A node's agent is permanently gone, along with all of its workers."""

    node: str
    reason: str
    first_evidence_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatLate:
    """A connected agent's heartbeat is about to time out, so other nodes should start probing it."""

    node: str


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatMissed:
    """A connected agent has sent nothing for `silent_s` seconds, longer than its heartbeat timeout."""

    node: str
    silent_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatResumed:
    """An agent that had missed its heartbeats sent a message on the same connection."""

    node: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ReachabilityChanged:
    """An agent's probes of another node stopped being answered, or are answered again."""

    node: str
    answered: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeAnswered:
    """The result of node `by` probing the agent of `node` (reply to `Probe`).

    `outcome` is "reached" (connection accepted), "refused" (no agent is listening) or "silent" (timed out).
    """

    node: str
    by: str
    outcome: str


# ---- spares --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerIdle:
    """A worker is waiting for a rank. `readiness` is "warm" (in init()) or "hot" (model built and warmed up).

    `held_bytes` is the device or host memory that a hot spare uses, or 0 if unknown. `pid` is for display.
    """

    worker: int
    readiness: str
    held_bytes: int = 0
    pid: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SpareChecked:
    """The result of a spare's self-test, run before it becomes idle and on `CheckSpare`.

    `ok` is True if the device computed a known result correctly; otherwise `detail` says what failed.
    `free_bytes` is the free device or host memory, or 0 if unknown.
    """

    worker: int
    ok: bool
    detail: str = ""
    free_bytes: int = 0
    seconds: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkMeasured:
    """The bandwidth from `node` to `to` (reply to `MeasureLink`). On failure, `detail` says why."""

    node: str
    to: str
    bytes_per_s: int = 0
    latency_s: float = 0.0
    detail: str = ""


# ---- progress and backups ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Progressed:
    """A worker's periodic progress report."""

    worker: int
    generation: int
    step: int
    published: int


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeProgressed:
    """A node's periodic progress report.

    `steps` maps each worker that advanced to its committed steps. `published` is the highest value on the
    node.
    """

    node: str
    generation: int
    published: int
    steps: Mapping[int, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupMissed:
    """A worker committed a step whose state record no backup node acknowledged. Sent once per outage."""

    worker: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupRegained:
    """A backup node is acknowledging a worker's state records again."""

    worker: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorChanged:
    """The condition of a rank's mirror changed.

    Attributes:
        node: The assigned node, to which the worker writes.
        covered_on: The node whose mirror reaches the rank's last committed step, or empty if none does. It is
            the previous node while a new mirror is being built.
        failure: "unreachable" if `node` does not acknowledge in time, "refused" if it has too little memory, or
            "unsupported" if the rank's state cannot be mirrored. `reason` has the details.
        memory_bytes: The most that the mirror holds.
        step_bytes: The traffic per step.
        interval: The steps in which the whole state is refreshed. 1 is a full snapshot per step.
    """

    worker: int
    rank: int
    node: str
    covered_on: str = ""
    failure: Literal["", "unreachable", "refused", "unsupported"] = ""
    reason: str = ""
    memory_bytes: int = 0
    step_bytes: int = 0
    interval: int = 0


# ---- worker failures -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerExited:
    """A worker's process exited.

    Attributes:
        status: As in `subprocess` (negative for a signal), or None if unknown, as for an adopted worker.
        phase: The main thread's phase. Like `step`, it is read from the worker's shared-memory segment.
        published: The highest value in any segment on that node.
        gone: False if the process has stopped working but still holds its slot. A second event then frees the
            slot.
    """

    worker: int
    status: int | None
    step: int = 0
    phase: str = ""
    published: int = 0
    first_evidence_s: float | None = None
    oom_killed: bool = False
    gone: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSuspected:
    """A live worker is stopped, or is hung while other ranks wait for it. `evidence` holds diagnostics."""

    worker: int
    reason: str
    published: int = 0
    evidence: Mapping[str, Any] = field(default_factory=dict)
    first_evidence_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureReported:
    """A collective, connection or state transfer failed in `generation`. The agent sets `first_evidence_s`."""

    worker: int
    generation: int
    reason: str
    step: int = 0
    published: int = 0
    first_evidence_s: float | None = None


# ---- recovery ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryPlanned:
    """A member computed the recovery plan of `generation`.

    `course` is the member's own `Course`. `recomputed` is the number of steps that it will compute again;
    None means one if it keeps its state and zero otherwise.
    """

    worker: int
    generation: int
    target: int | None
    course: str
    reason: str
    connect_s: float
    vote_s: float
    bit_exact: bool = True
    recomputed: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeRecoveryPlanned:
    """`RecoveryPlanned` events from one node that differ only in their timings (worker -> seconds)."""

    node: str
    generation: int
    target: int | None
    course: str
    reason: str
    connected_s: Mapping[int, float]
    voted_s: Mapping[int, float]
    bit_exact: bool = True
    recomputed: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class StateReceived:
    """A replacement received and verified its state from the workers in `sources`.

    `bit_exact` is False if no state record of the rank matched, so its RNG state and data position come from
    a replica. After a rebuild there are no sources: `mirror` is the node that held the state, and `replayed`
    the number of updates that were applied to it.
    """

    worker: int
    generation: int
    transfer_s: float
    bytes: int
    sources: tuple[int, ...]
    bit_exact: bool = True
    mirror: str = ""
    replayed: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Resumed:
    """A member committed its first new step in `generation`."""

    worker: int
    generation: int
    step: int


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeResumed:
    """`Resumed` events from one node. `steps` maps each worker to its committed steps."""

    node: str
    generation: int
    steps: Mapping[int, int]


# ---- replicas and self-checks --------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class StateDescribed:
    """The composition of a rank's state. Each worker sends it once, after two updates.

    Ranks with the same `shard` can restore each other. `place` describes the shard for display.
    """

    worker: int
    rank: int
    step: int
    shard: str
    place: str
    parts: tuple[StatePart, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class FingerprintTaken:
    """A digest of a rank's replicated state after `step` commits, on which its replicas must agree.

    `parts` holds one digest per `StatePart`.
    """

    worker: int
    rank: int
    step: int
    shard: str
    digest: str
    parts: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class SelfCheckFailed:
    """A worker found that its rank could not be recovered exactly. `check` names the check, such as "record"."""

    worker: int
    check: str
    reason: str
    step: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SelfCheckPassed:
    """A worker's previously failed check passes again."""

    worker: int
    check: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaChecked:
    """Checksums of part of a rank's state after `step` updates, encoded by `replicas.comparison.encode`."""

    worker: int
    step: int
    lineage: str
    table: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SourcesDiverged:
    """A replacement found that its sources differ in `names`.

    `outvoted` lists the workers that differ from the majority. It is empty if there is no majority.
    """

    worker: int
    step: int
    names: tuple[str, ...]
    sources: tuple[int, ...]
    outvoted: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryInexact:
    """A worker cannot establish that the recovery into `generation` was bit-exact."""

    worker: int
    generation: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class KeepPerRank:
    """Tell a worker that `names` differ between ranks by design and must be backed up per rank."""

    worker: int
    names: tuple[str, ...]


ReplicaEvent = ReplicaChecked | SourcesDiverged | RecoveryInexact
REPLICA_EVENTS = (ReplicaChecked, SourcesDiverged, RecoveryInexact)

# ---- modes ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class ModeChosen:
    """A worker's script called `keepstep.init()` or `init_process_group`. Sent before any other report."""

    worker: int
    mode: Literal["model-aware", "transparent"]


@dataclass(frozen=True, slots=True, kw_only=True)
class CensusTaken:
    """A census ended on a rank of a transparent job. If not `ok`, `detail` says what its snapshots miss.

    `drill_address` is where the rank serves drills, or empty if it does not.
    """

    worker: int
    ok: bool
    detail: str = ""
    step: int = 0
    drill_address: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillFinished:
    """A spare has repeated a step of `rank` (reply to `StartDrill`). Unless it passed, `detail` says why."""

    worker: int
    drill: int
    rank: int
    outcome: Literal["passed", "failed", "skipped"]
    detail: str = ""
    step: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreFailed:
    """A replacement or a migration target in a transparent job cannot restore `rank`, and exits.

    `retry` is True if another worker might succeed, as after an exception during the warm-up.
    """

    worker: int
    rank: int
    reason: str
    retry: bool = False


# ---- the end of a script -------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptFailed:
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


@dataclass(frozen=True, slots=True, kw_only=True)
class UsageRejected:
    """The library rejected the script's use of it. `message` is the one-line usage error."""

    worker: int
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptEnded:
    """A member's script is exiting before the final commit barrier, through `sys.exit` or by reaching its
    end.

    The exit status follows in `WorkerExited`. `refusal` is the usage error to report if that status is 0.
    """

    worker: int
    refusal: str = ""
    step: int = 0
    published: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerFinished:
    """A worker passed the final commit barrier and its script ended, so every rank has completed all steps.

    `generation` is the one in which it and all other members passed the barrier, or None if unknown.
    """

    worker: int
    step: int
    generation: int | None = None


# ---- health --------------------------------------------------------------------------------------

SEVERITIES = ("info", "warn", "critical")
# The fields of `SignalSeen` by type, for parsing JSON.
SIGNAL_TEXT_FIELDS = ("node", "source", "kind", "severity", "device", "detail", "whose")
SIGNAL_INT_FIELDS = ("slot", "code")
SIGNAL_FLOAT_FIELDS = ("value", "limit", "age_s")
SIGNAL_BOOL_FIELDS = ("counter",)
# Values of `SignalSeen.whose` for a device that is not known to belong to the job.
OTHERS = "others"  # no slot uses it: the signal is displayed but not acted on
UNKNOWN = "unknown"  # ownership is unknown: the policy alerts but leaves ranks alone


@dataclass(frozen=True, slots=True, kw_only=True)
class SignalSeen:
    """A health source on `node` reported a signal. The policy decides how to respond.

    Attributes:
        source: nvml, kernel, prometheus, infiniband, host, slurm, kubernetes, report, straggler or network.
        kind: The source's name for the signal, such as "xid", "temperature" or "ecc_volatile".
        slot: The affected slot, or None for the whole node.
        device: The source's name for the device, such as "gpu3" or "mlx5_0/1".
        value: The reading, if any, in the base unit of its kind. `limit` uses the same unit.
        code: An error code, such as an Xid.
        age_s: How long ago the signal was observed.
        whose: Empty for the job's own devices, otherwise OTHERS or UNKNOWN.
        counter: The value only increases, so an unchanged reading does not cancel an earlier increase.
    """

    node: str
    source: str
    kind: str
    severity: str
    slot: int | None = None
    device: str = ""
    value: float | None = None
    limit: float | None = None
    code: int | None = None
    detail: str = ""
    age_s: float = 0.0
    whose: str = ""
    counter: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkRated:
    """The fleet monitor finished a window. `impaired` maps each node behind a bad link to the loss there."""

    impaired: Mapping[str, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class ComputeTimed:
    """A rank's recent compute time per step, excluding time spent waiting for other ranks.

    `steps` is the number of steps that its worker has completed. `compute_s` (the median) and `scatter_s` (a
    robust standard deviation) cover the last `window` of them.
    """

    rank: int
    slot: int
    steps: int
    window: int
    compute_s: float
    scatter_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthSeen:
    """Recent readings of a node's health sources. Those of severity "info" are only displayed.

    The controller compares the compute times in `timed` with those of other nodes.
    """

    node: str
    signals: tuple[SignalSeen, ...] = ()
    timed: tuple[ComputeTimed, ...] = ()


# ---- migration -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationRequested:
    """A live migration of `rank` was requested, to node `to` or, if that is empty, to the best spare."""

    rank: int
    to: str = ""
    reason: str = ""
    by: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainRequested:
    """A drain was requested: migrate all ranks off the node and start nothing new on it."""

    node: str
    reason: str = ""
    by: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class UndrainRequested:
    """A drained node may be used again."""

    node: str


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaveAnnounced:
    """A node's agent was told to shut down and is waiting for its ranks to migrate."""

    node: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationSourceReady:
    """A migration source is serving its state to worker `target` at `address` (reply to `ServeMigration`)."""

    worker: int
    target: int
    address: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationSourceStopped:
    """In transparent mode, a migration source has entered the planned `generation`, and waits for its target."""

    worker: int
    generation: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationTargetReady:
    """A migration target has built its rank and copied the source's state once (reply to `Prepare`).

    `fits` is True if the copy finished within one step; otherwise the state is copied after the switch. The
    event is sent again if the final copy, for which the source pauses briefly, had a different result.
    """

    worker: int
    rank: int
    bytes: int = 0
    seconds: float = 0.0
    fits: bool = True


MigrationEvent = (
    MigrationRequested
    | DrainRequested
    | UndrainRequested
    | LeaveAnnounced
    | MigrationSourceReady
    | MigrationSourceStopped
    | MigrationTargetReady
)

# ---- backfill jobs -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class BackfillAdded:
    """A command was queued to run in `directory`. A higher `priority` starts first and is evicted last."""

    command: tuple[str, ...]
    directory: str
    priority: int = 0
    by: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class BackfillRemoved:
    """A user removed a queued or running backfill job."""

    fill: int


@dataclass(frozen=True, slots=True, kw_only=True)
class BackfillEnded:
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


BackfillEvent = BackfillAdded | BackfillRemoved | BackfillEnded

# ---- preemption ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class PreemptibleFound:
    """A `machine` can be preempted from `job` (empty if it is idle). If none was found, `detail` says why."""

    number: int
    job: str = ""
    machine: str = ""
    detail: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachinePreempted:
    """The machine's job was requeued and an agent was started as `agent_job`. On failure, `detail` says why."""

    number: int
    agent_job: str = ""
    detail: str = ""
    seconds: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineReturned:
    """The preempted job was released. On failure, `detail` says why."""

    number: int
    detail: str = ""


PreemptionEvent = PreemptibleFound | MachinePreempted | MachineReturned

# ---- checkpoints ---------------------------------------------------------------------------------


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

# ---- the controller ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class PersistFailed:
    """The ledger could not be written, for example because the disk is full. Training continues."""

    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StopRequested:
    """The user or a scheduler asked the job to stop.

    `signal` is the signal's name, and `hard` skips the grace period. `refusal` is a usage error, set when the
    launcher stops a job whose options cannot work.
    """

    signal: str = ""
    hard: bool = False
    refusal: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ticked:
    """A timer fired, so deadlines should be checked."""


# ---- all events ----------------------------------------------------------------------------------

Event = (
    AgentJoined
    | AgentLost
    | AgentDisconnected
    | HeartbeatLate
    | HeartbeatMissed
    | HeartbeatResumed
    | ReachabilityChanged
    | ProbeAnswered
    | WorkerIdle
    | SpareChecked
    | LinkMeasured
    | WorkerExited
    | WorkerSuspected
    | FailureReported
    | Progressed
    | NodeProgressed
    | BackupMissed
    | BackupRegained
    | MirrorChanged
    | RecoveryPlanned
    | NodeRecoveryPlanned
    | StateReceived
    | Resumed
    | NodeResumed
    | FingerprintTaken
    | StateDescribed
    | ReplicaEvent
    | SelfCheckFailed
    | SelfCheckPassed
    | ModeChosen
    | CensusTaken
    | DrillFinished
    | RestoreFailed
    | ScriptFailed
    | ScriptEnded
    | UsageRejected
    | WorkerFinished
    | MigrationEvent
    | BackfillEvent
    | PreemptionEvent
    | CheckpointEvent
    | SignalSeen
    | NetworkRated
    | PersistFailed
    | StopRequested
    | Ticked
)
