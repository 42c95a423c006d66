"""What workers, agents and the controller say to each other beyond the core's events and actions.

Values only: who says what, and when. How a message becomes bytes is `keepstep.wire.codec`'s affair.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from keepstep.core import events

PROTOCOL_VERSION = 13
WHOLE = "whole"  # of a journal: see Fetch

# Of what a worker says, the newest of each of these kinds is told again when a connection was lost: worker to
# agent, and agent to controller. Whether the one before had arrived cannot be known, so all may be heard twice.
TOLD_AGAIN = (
    events.FailureReported,
    events.FingerprintTaken,
    events.MigrationSourceReady,
    events.MigrationTargetReady,
    events.RecoveryInexact,
    events.Resumed,
    events.ScriptEnded,
    events.ScriptFailed,
    events.SelfCheckFailed,
    events.SelfCheckPassed,
    events.SpareChecked,
    events.StateDescribed,
    events.StateReceived,
    events.UsageRejected,
    events.RecoveryPlanned,
    events.WorkerFinished,
    events.WorkerIdle,
)

# ---- a worker's connection to its agent -----------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """A worker's first message on each of its connections. `role`: one control, any number of stores, and a pulse on
    which nothing is said: it ends when the process begins to end.
    """

    version: int
    token: str
    worker: int
    pid: int
    role: Literal["control", "store", "pulse"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    """The agent's answer to a control Hello. `advertise`: the address that this node's groups bind to.

    `record_ack_s`: how long a gate waits for another node to say that it keeps the record.
    `mode` "observe": a failure of a collective is the script's to see, as without Keepstep.
    """

    job: str
    world_size: int
    record_bytes: int
    orphan_timeout_s: float
    advertise: str
    record_ack_s: float = 0.2
    replica_check_steps: int = 100
    hang_timeout_s: float | None = None
    timeouts: Mapping[str, float] = field(default_factory=dict)
    state_transport: Literal["auto", "nccl", "tcp"] = "auto"
    mode: Literal["run", "observe"] = "run"


@dataclass(frozen=True, slots=True, kw_only=True)
class Fenced:
    """Not welcome (any more): leave, and do not come back under this id."""

    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ExitReasonReceived:
    """Agent to worker: why you end is on its way to the controller. Your end itself comes after it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DumpStacks:
    """Agent to worker: write the Python stacks of all threads into the file that KEEPSTEP_STACKS names."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayLogStored:
    """What a rank heard from its peers during setup, kept by the agent for whoever takes the rank. `whole`: and in its first steps."""

    worker: int
    rank: int
    data: bytes
    whole: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Fetch:
    """A worker asks for a rank's record (the one that fits `lineage`) or for its setup journal (WHOLE in place of a lineage:
    for none without its first steps)."""

    request: int
    what: Literal["record", "journal"]
    rank: int
    lineage: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fetched:
    """The answer to Fetch. `data` is None when there is none; `detail` then says why."""

    request: int
    data: bytes | None
    detail: str = ""
    holder: str = ""  # peer address of the agent that has the record, and so its chunks


# ---- a generation's store, spoken on a worker's second connection ---------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreRequest:
    """One operation on the store. `get`, `wait` and `gather` are answered when the keys exist, or at the timeout.

    `gather`: the values of the key followed by 0, 1, ... `amount` - 1, as `keepstep.wire.store_batch` packs them. They
    are written once.
    """

    request: int
    op: Literal["set", "get", "gather", "wait", "check", "add", "compare_set", "delete", "num_keys"]
    keys: tuple[str, ...] = ()
    value: bytes = b""
    expected: bytes = b""
    amount: int = 0
    timeout_s: float = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreReply:
    """The answer to StoreRequest. Not `ok`: `detail` is "timeout" or says what was wrong.

    `number` of a `gather` that came too late: the first part that is missing.
    """

    request: int
    ok: bool
    values: tuple[bytes, ...] = ()
    number: int = 0
    detail: str = ""


# ---- connections to the agent of another node ------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerHello:
    """Who connects to another node's agent, and for what; it travels inside `keepstep.wire.auth`.

    `role`: "store" (a worker's generation store), "keep" (a worker's records), "agent" (questions between
    agents). `worker`: -1 for an agent. `to`: the listener's address as the caller was told it: a listener
    that is called by another address is being spoken for by a stranger.
    """

    version: int
    node: str
    to: str
    role: Literal["store", "keep", "agent"]
    worker: int = -1


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerWelcome:
    """The listener's answer to a PeerHello that may stay; `Fenced` is the answer to one that may not."""

    node: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerFetch:
    """An agent asks another for the best record (or the journal) of a rank that lies there.

    `fresh_since`: the generation with which this world began; what is older belongs to another world.
    """

    what: Literal["record", "journal"]
    rank: int
    lineage: str = ""
    fresh_since: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerFetched:
    """The answer to PeerFetch; `data` is None when nothing fits, `steps` are then those that lie there.

    `kind`, `step`, `worker`: which record, and whose. `played`: the newest generation in which that worker
    is known to have played the rank. `final`: no better record of that worker can lie anywhere.
    """

    data: bytes | None
    kind: str = ""
    step: int = 0
    worker: int = -1
    played: int = -1
    final: bool = False
    steps: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerReplayLog:
    """An agent hands a rank's setup journal to the agent that keeps its records."""

    rank: int
    fresh_since: int
    data: bytes
    whole: bool = False


# ---- an agent's connection to the controller ------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentHello:
    """An agent's first message. `workers`: those of its workers that are still alive (reconnection); `pids`:
    the processes of those that have spoken.

    `exited`: status of those that ended while the controller was away; `finished`: those whose page says
    that they passed the last gate. `labels`: what placement goes by ("rack", "zone", ...). `peer`: where
    this agent listens for the workers and agents of other nodes, "HOST:PORT" ("[HOST]:PORT" for IPv6). `fills`: the
    run of each fill job of whose end it has told, or will tell, on this connection.
    """

    version: int
    token: str
    node: str
    slots: int
    pid: int
    advertise: str
    workers: tuple[int, ...] = ()
    exited: Mapping[int, int] = field(default_factory=dict)
    finished: tuple[int, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    peer: str = ""
    fills: Mapping[int, int] = field(default_factory=dict)
    pids: Mapping[int, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSpec:
    """All that an agent needs to start workers of the job.

    `launch`: "script" (a Python file), "module" (python -m) or "program" (run as it is).
    `fill_grace_s`: between SIGTERM and SIGKILL of a fill job whose slot is needed.
    `tee`, `redirects`: torchrun's `-t` and `-r` values ("0".."3", or "0:1,1:3" per slot).
    `ranks_per_node`: as the job was asked for, wherever a rank is played later; 0: all on one node.
    `env`: set in each worker on top of the agent's own environment.
    `replica_check_steps`: all replicated state is compared within this many steps; 0 turns that off.
    `timeouts`: seconds by name, replacing the defaults in `keepstep.core.timeouts`.
    `state_transport`: how GPU state is copied between workers.
    `hang_timeout_s`: see `VitalsConfig`.
    `preload`: modules, separated by commas, that a node imports once; its workers are forked from there.
    `judged_above`: kind of a health reading -> the value beyond which the policy judges it, though its source calls it fine.
    """

    job: str
    script: str
    args: tuple[str, ...]
    world_size: int
    ranks_per_node: int = 0
    spares: int = 0
    launch: Literal["script", "module", "program"] = "script"
    mode: Literal["run", "observe"] = "run"
    record_bytes: int = 4 << 20
    orphan_timeout_s: float = 600.0
    record_ack_s: float = 0.2
    replica_check_steps: int = 100
    timeouts: Mapping[str, float] = field(default_factory=dict)
    state_transport: Literal["auto", "nccl", "tcp"] = "auto"
    hang_timeout_s: float | None = None
    fill_grace_s: float = 5.0
    tee: str = "0"
    redirects: str = "0"
    working_dir: str = ""
    preload: str = ""
    env: Mapping[str, str] = field(default_factory=dict)
    judged_above: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentWelcome:
    """The controller's answer to AgentHello, and what all are told when they have become many.

    `heartbeat_s`: how often the agent says that it is there; `progress_s`: how often, at most, how far its workers are.
    """

    job: str
    world_size: int
    spec: JobSpec
    heartbeat_s: float = 0.25
    progress_s: float = 0.2


@dataclass(frozen=True, slots=True, kw_only=True)
class AnnounceChange:
    """An Announce, seen from generation `base`. `ranks`: rank -> worker, where it is another one.

    `peers`, `keepers`: what is new or different; `*_gone`: the nodes that are named no more.
    """

    base: int
    number: int
    ranks: Mapping[int, int]
    donors: Mapping[int, int]
    planned: bool
    store: str
    reason: str
    ahead: bool = False
    peers: Mapping[str, str] = field(default_factory=dict)
    peers_gone: tuple[str, ...] = ()
    keepers: Mapping[str, str] = field(default_factory=dict)
    keepers_gone: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Ask:
    """The controller asks an agent for something that people want to see; nothing depends on it.

    `what` names one of the agent's questions (`keepstep.agent.control.rpc`), `about` its arguments. Request 0 is one
    that nobody waits for: what the agent does for an answer is wanted, the answer is not sent.
    """

    request: int
    what: str
    about: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """The agent's answer to Ask. Not `ok`: `detail` says why in one line."""

    request: int
    ok: bool
    data: bytes = b""
    detail: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stop:
    """End every worker of the node and leave. `hard`: by SIGKILL, without asking first.

    `exit_code` and `reason`: how the job has ended, for whoever started the agent.
    """

    hard: bool
    exit_code: int = 0
    reason: str = ""
