"""What the job's controller is told: past-tense facts, each stamped by the caller's clock.

`JobMachine.step(event, now_s)` takes exactly these. The shells and the simulator make them.

What the job's controller is told about fill jobs: low-priority commands that use slots of idle spares.

What the job's controller is told about health: one signal of one source about one node or one of its slots.

What the job's controller is told about planned moves: what people ask for, what source and target report.

Messages about the comparison of replicas and the exactness of a recovery.

What the job's controller is told when a script comes to an end that training has not reached.

What the job's controller is told about machines that it borrows: what each step of it came to.

What the job's controller is told about agents that are connected and say nothing: the SilenceWatch makes them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.types import StatePart


@dataclass(frozen=True, slots=True, kw_only=True)
class BackfillAdded:
    """Somebody queues a command. `directory`: where it is started; `priority`: higher ones first, and evicted last."""

    command: tuple[str, ...]
    directory: str
    priority: int = 0
    by: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class BackfillRemoved:
    """Somebody takes a fill job back, queued or running."""

    fill: int


@dataclass(frozen=True, slots=True, kw_only=True)
class BackfillEnded:
    """No process of a fill job's run is left on its node. `status` as in subprocess; None: nobody knows.

    `detail`: why it could not be started. `waited_s`: from the order to leave until nothing was left; 0
    when it ended by itself.
    """

    fill: int
    run: int
    status: int | None
    detail: str = ""
    waited_s: float = 0.0


BackfillEvent = BackfillAdded | BackfillRemoved | BackfillEnded


SEVERITIES = ("info", "warn", "critical")
# The fields of a signal by their kind, for whoever reads one from JSON.
TEXTS = ("node", "source", "kind", "severity", "device", "detail", "whose")
WHOLE = ("slot", "code")
NUMBERS = ("value", "limit", "age_s")
FLAGS = ("counter",)
# Whose device it is, where it is not the job's own.
OTHERS = "others"  # no slot uses it: it is shown, and nothing follows
UNKNOWN = "unknown"  # it cannot be told: people are, and no rank is touched


@dataclass(frozen=True, slots=True, kw_only=True)
class SignalSeen:
    """A source on `node` saw something; what follows is the policy's decision.

    `source`: nvml, kernel, prometheus, infiniband, host, slurm, kubernetes, report or straggler. `kind`: what, in
    the source's vocabulary ("xid", "temperature", "ecc_volatile", ...). `slot`: the slot that it concerns; None:
    the whole node. `device`: how the source calls it ("gpu3", "mlx5_0/1"). `value`, `limit`: in the kind's
    base unit, where there are such; `code`: an Xid or the like. `age_s`: how long ago it was seen. `whose`: "" for
    the job's own, OTHERS or UNKNOWN. `counter`: the value only rises; that it stands still says nothing against a rise
    before.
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
class ComputeTimed:
    """How long `rank` itself computed in its newest steps, without waiting for others.

    `steps`: how many its worker has ended; `window`: over how many of them median and scatter (a robust standard
    deviation) were taken.
    """

    rank: int
    slot: int
    steps: int
    window: int
    compute_s: float
    scatter_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthSeen:
    """What the sources of one node read lately. Readings of severity "info" are shown, not judged.

    `timed`: its ranks, whom the controller compares with those of other nodes.
    """

    node: str
    signals: tuple[SignalSeen, ...] = ()
    timed: tuple[ComputeTimed, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationRequested:
    """Somebody wants a rank moved to another worker, live. `to`: its node ("": wherever is best)."""

    rank: int
    to: str = ""
    reason: str = ""
    by: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainRequested:
    """Somebody wants every rank of a node moved away, and nothing new there."""

    node: str
    reason: str = ""
    by: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class UndrainRequested:
    """A drained node may be used again."""

    node: str


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaveAnnounced:
    """A node's agent was told to end, and lives a little longer: its ranks are to go elsewhere first."""

    node: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationSourceReady:
    """A source can be copied from at `address`, by worker `target` (answer to `ServeMigration`)."""

    worker: int
    target: int
    address: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationTargetReady:
    """A target is built as its rank (answer to `Prepare`). It copied the source's state of some step once.

    `fits`: the copy was complete before that step ended; else the state is copied when all have switched. Said again
    when the copy for the switch, for which the source waits a moment, went otherwise.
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
    | MigrationTargetReady
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaChecked:
    """Checksums of part of a rank's state after `step` updates, encoded by `replica_comparison.encode`."""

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


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptEnded:
    """A member's interpreter ends by itself before the last gate: `sys.exit`, or the script's last line.

    With which status nobody knows yet; `WorkerExited` follows, and has it. `refusal`: what is wrong with an end here when
    that status is 0. `step`: how many steps its worker has committed; `published`: how many all ranks hold.
    """

    worker: int
    refusal: str = ""
    step: int = 0
    published: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PreemptibleFound:
    """Which machine would be given, and the job that runs there ("": it is idle). No `machine`: `detail` says why."""

    number: int
    job: str = ""
    machine: str = ""
    detail: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachinePreempted:
    """The job was sent back and an agent started as `agent_job`; or not, and `detail` says why."""

    number: int
    agent_job: str = ""
    detail: str = ""
    seconds: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineReturned:
    """The job may run again; or not, and `detail` says why."""

    number: int
    detail: str = ""


PreemptionEvent = PreemptibleFound | MachinePreempted | MachineReturned


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatLate:
    """A connected agent will soon count as silent, unless it speaks: time to ask others about it."""

    node: str


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatMissed:
    """No word from a connected agent for `silent_s` seconds, more than its heartbeats explain."""

    node: str
    silent_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatResumed:
    """An agent that was silent spoke again, on the same connection."""

    node: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentJoined:
    """A node's agent connected (again). `workers`: those of its workers that are still alive; `pids`: for people.

    `exited`: status of those that ended, as far as the agent remembers; `finished`: those whose page says that they
    passed the last gate. `WorkerIdle` tells again who is parked. `labels`: what placement goes by; `peer`: where
    other nodes reach this agent, text to be passed on. `fills`: run of each fill job whose end it has told or will tell.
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


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentLost:
    """A node's agent is gone for good, and every worker of that node with it."""

    node: str
    reason: str
    first_evidence_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentDisconnected:
    """An agent's connection ended. Its workers may live on, and it may come back (`AgentJoined`)."""

    node: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ReachabilityChanged:
    """A node's agent got no answer from another node's machine, or gets one again."""

    node: str
    answered: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeAnswered:
    """What the agent of node `by` found when it tried to reach that of `node` (answer to `Probe`).

    `outcome`: "reached" (its listener accepted), "refused" (no agent listens there), "silent" (no answer in time).
    """

    node: str
    by: str
    outcome: str


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerIdle:
    """A worker waits for a rank. `readiness`: "warm" (in init()) or "hot" (built and rehearsed).

    `held_bytes`: what a hot one holds of its device's or host's memory (0: unknown). `pid`: for people.
    """

    worker: int
    readiness: str
    held_bytes: int = 0
    pid: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SpareChecked:
    """What a worker without a rank found of itself: before it parks, and when asked (`CheckSpare`).

    `ok`: its device computes what is known; else `detail` says what was wrong. `free_bytes`: memory that it
    could still take (of its device, or of the host); 0 when it does not know.
    """

    worker: int
    ok: bool
    detail: str = ""
    free_bytes: int = 0
    seconds: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkMeasured:
    """How fast `node` sent to `to` (answer to `MeasureLink`); `detail`: why it could not."""

    node: str
    to: str
    bytes_per_s: int = 0
    latency_s: float = 0.0
    detail: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerExited:
    """A worker's process ended. `status` < 0 is a signal, as in subprocess; None: nobody knows (adopted).

    `gone`: False when it only does nothing more: its slot is free at the next such event. `step`, `phase` (of its main
    thread): from its page. `published`: the newest step that all ranks are known to hold, over every page of that node.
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
    """A living worker makes no progress while others wait (stopped, or hung), with the evidence."""

    worker: int
    reason: str
    published: int = 0
    evidence: Mapping[str, Any] = field(default_factory=dict)
    first_evidence_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureReported:
    """A worker saw a collective, a connection or a copy fail in `generation`. `first_evidence_s`: when, by its agent."""

    worker: int
    generation: int
    reason: str
    step: int = 0
    published: int = 0
    first_evidence_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Progressed:
    """From time to time: how far a worker is. `published`: steps that all ranks hold."""

    worker: int
    generation: int
    step: int
    published: int


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupMissed:
    """A worker passed a gate without another node's word that it keeps the record; once per stretch."""

    worker: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupRegained:
    """The records of a worker are acknowledged by another node again."""

    worker: int


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeProgressed:
    """From time to time, for all workers of a node that got further: worker -> committed steps. `published`: steps
    that all ranks hold, over every page of that node."""

    node: str
    generation: int
    published: int
    steps: Mapping[int, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryPlanned:
    """A member learned the verdict of `generation`.

    `course` is the member's own (`Course`). `recomputed`: steps it will compute again; None: one
    when it keeps its state, none otherwise.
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
class StateReceived:
    """A target holds verified state. `sources`: workers it came from. Not `bit_exact`: no record of
    the rank fitted, so its random state and data position are a twin's."""

    worker: int
    generation: int
    transfer_s: float
    bytes: int
    sources: tuple[int, ...]
    bit_exact: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Resumed:
    """A member committed its first new step in `generation`."""

    worker: int
    generation: int
    step: int


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeRecoveryPlanned:
    """`RecoveryPlanned` of several members on one node that differ in nothing but their times (worker -> seconds)."""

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
class NodeResumed:
    """`Resumed` of several members on one node: worker -> its committed steps."""

    node: str
    generation: int
    steps: Mapping[int, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class FingerprintTaken:
    """Digest of a rank's replicated state after `step` commits: twins must agree. `parts`: by `StatePart`."""

    worker: int
    rank: int
    step: int
    shard: str
    digest: str
    parts: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class StateDescribed:
    """What a rank's state consists of, told once by each of its players, after two updates.

    `shard`: identity of the bytes that decides who can be copied from; `place`: the same for people.
    """

    worker: int
    rank: int
    step: int
    shard: str
    place: str
    parts: tuple[StatePart, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class SelfCheckFailed:
    """A worker found that its rank could not be continued exactly: `check` names what ("record", ...)."""

    worker: int
    check: str
    reason: str
    step: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SelfCheckPassed:
    """A check of a worker that had failed holds again."""

    worker: int
    check: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptFailed:
    """The user's code raised in a healthy step. `hardware`: the table of exceptions sends it to the machine (CUDA,
    NCCL, I/O). `step`: how many its worker has committed; `published`: how many all ranks hold."""

    worker: int
    summary: str
    traceback: str
    hardware: bool = False
    step: int = 0
    published: int = 0
    internal: bool = False  # raised by Keepstep's own code, not the script's


@dataclass(frozen=True, slots=True, kw_only=True)
class UsageRejected:
    """The library refused what the script does (KeepstepUsageError): the script's fault, one line."""

    worker: int
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerFinished:
    """A worker passed the last gate, and its script came to its end: every rank has finished all steps.

    `generation`: in which it passed that gate, None where it is not known: its other members passed it too.
    """

    worker: int
    step: int
    generation: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PersistFailed:
    """The ledger could not be written (full disk). Training goes on; bookkeeping is lost, said aloud."""

    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StopRequested:
    """The user or a scheduler wants the job to end. `signal`: its name; `hard`: at once. `refusal`: it is the
    launcher that ends it, since what the user asked for cannot work."""

    signal: str = ""
    hard: bool = False
    refusal: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ticked:
    """Time went by: deadlines are looked at."""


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
    | ScriptFailed
    | ScriptEnded
    | UsageRejected
    | WorkerFinished
    | MigrationEvent
    | BackfillEvent
    | PreemptionEvent
    | SignalSeen
    | PersistFailed
    | StopRequested
    | Ticked
)
