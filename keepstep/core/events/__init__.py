"""Events that `JobMachine.step(event, now_s)` accepts, produced by the controller and the simulator.

Events are past-tense facts, timed by the caller's clock. Two fields recur: `step` is the number of steps that
one worker has committed, and `published` is the number that all ranks are known to have committed.
"""

from keepstep.core.events.checkpoints import (
    CHECKPOINT_REPORTS,
    CheckpointCommitted,
    CheckpointEvent,
    CheckpointOffered,
    CheckpointRejected,
    CheckpointRestored,
    CheckpointsFound,
    CheckpointStarted,
    CheckpointWritten,
    NodeSignalled,
    SignalDeferred,
)
from keepstep.core.events.health import (
    OTHERS,
    SEVERITIES,
    SIGNAL_BOOL_FIELDS,
    SIGNAL_FLOAT_FIELDS,
    SIGNAL_INT_FIELDS,
    SIGNAL_TEXT_FIELDS,
    UNKNOWN,
    ComputeTimed,
    HealthSeen,
    NetworkRated,
    SignalSeen,
)
from keepstep.core.events.lifecycle import (
    PersistFailed,
    ScriptEnded,
    ScriptFailed,
    StopRequested,
    Ticked,
    UsageRejected,
    WorkerFinished,
)
from keepstep.core.events.nodes import (
    AgentDisconnected,
    AgentJoined,
    AgentLost,
    HeartbeatLate,
    HeartbeatMissed,
    HeartbeatResumed,
    LinkMeasured,
    ProbeAnswered,
    ReachabilityChanged,
    SpareChecked,
    WorkerIdle,
)
from keepstep.core.events.progress import (
    BackupMissed,
    BackupRegained,
    MirrorChanged,
    NodeProgressed,
    Progressed,
)
from keepstep.core.events.recovery import (
    FailureReported,
    NodeRecoveryPlanned,
    NodeResumed,
    RecoveryPlanned,
    Resumed,
    StateReceived,
    WorkerExited,
    WorkerSuspected,
)
from keepstep.core.events.scheduling import (
    BackfillAdded,
    BackfillEnded,
    BackfillEvent,
    BackfillRemoved,
    DrainRequested,
    LeaveAnnounced,
    MachinePreempted,
    MachineReturned,
    MigrationEvent,
    MigrationRequested,
    MigrationSourceReady,
    MigrationSourceStopped,
    MigrationTargetReady,
    PreemptibleFound,
    PreemptionEvent,
    UndrainRequested,
)
from keepstep.core.events.verification import (
    REPLICA_EVENTS,
    CensusTaken,
    DrillFinished,
    FingerprintTaken,
    KeepPerRank,
    ModeChosen,
    RecoveryAssumed,
    RecoveryInexact,
    ReplicaChecked,
    ReplicaEvent,
    RestoreFailed,
    SelfCheckFailed,
    SelfCheckPassed,
    SourcesDiverged,
    StateDescribed,
)

__all__ = [
    "CHECKPOINT_REPORTS",
    "OTHERS",
    "REPLICA_EVENTS",
    "SEVERITIES",
    "SIGNAL_BOOL_FIELDS",
    "SIGNAL_FLOAT_FIELDS",
    "SIGNAL_INT_FIELDS",
    "SIGNAL_TEXT_FIELDS",
    "UNKNOWN",
    "AgentDisconnected",
    "AgentJoined",
    "AgentLost",
    "BackfillAdded",
    "BackfillEnded",
    "BackfillEvent",
    "BackfillRemoved",
    "BackupMissed",
    "BackupRegained",
    "CensusTaken",
    "CheckpointCommitted",
    "CheckpointEvent",
    "CheckpointOffered",
    "CheckpointRejected",
    "CheckpointRestored",
    "CheckpointStarted",
    "CheckpointWritten",
    "CheckpointsFound",
    "ComputeTimed",
    "DrainRequested",
    "DrillFinished",
    "Event",
    "FailureReported",
    "FingerprintTaken",
    "HealthSeen",
    "HeartbeatLate",
    "HeartbeatMissed",
    "HeartbeatResumed",
    "KeepPerRank",
    "LeaveAnnounced",
    "LinkMeasured",
    "MachinePreempted",
    "MachineReturned",
    "MigrationEvent",
    "MigrationRequested",
    "MigrationSourceReady",
    "MigrationSourceStopped",
    "MigrationTargetReady",
    "MirrorChanged",
    "ModeChosen",
    "NetworkRated",
    "NodeProgressed",
    "NodeRecoveryPlanned",
    "NodeResumed",
    "NodeSignalled",
    "PersistFailed",
    "PreemptibleFound",
    "PreemptionEvent",
    "ProbeAnswered",
    "Progressed",
    "ReachabilityChanged",
    "RecoveryAssumed",
    "RecoveryInexact",
    "RecoveryPlanned",
    "ReplicaChecked",
    "ReplicaEvent",
    "RestoreFailed",
    "Resumed",
    "ScriptEnded",
    "ScriptFailed",
    "SelfCheckFailed",
    "SelfCheckPassed",
    "SignalDeferred",
    "SignalSeen",
    "SourcesDiverged",
    "SpareChecked",
    "StateDescribed",
    "StateReceived",
    "StopRequested",
    "Ticked",
    "UndrainRequested",
    "UsageRejected",
    "WorkerExited",
    "WorkerFinished",
    "WorkerIdle",
    "WorkerSuspected",
]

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
