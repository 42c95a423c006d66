"""Messages between workers, agents and the controller, other than the core's events and actions.

`keepstep.wire.codec` encodes them. Field names and values are part of the wire format.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from keepstep.core.launch import Launch
from keepstep.core.message import message
from keepstep.core.timeouts import Workload
from keepstep.core.worker.settings import WorkerSettings

PROTOCOL_VERSION = 26
WHOLE = "whole"  # requests a replay log that includes the first steps; see Fetch
NEWEST = "newest"  # requests a rank's newest state record, whatever its lineage; see Fetch


# ---- worker and agent ----

# How long ranks that complete no step are kept without a controller, or without an agent.
ISOLATION_TIMEOUT_S = 600.0


@message("Hello")
class Hello:
    """A worker's first message on each connection.

    A worker has one "control" connection, any number of "store" connections and one "pulse" connection. The
    last is the liveness socket, which carries no data and closes when the process starts to exit.
    On a "segment" connection, it sends the path of a segment or mirror that it cannot open, and gets its descriptor.
    A "fetch" connection carries one `Fetch` and its reply, also for a drill or a prestarted process.
    """

    version: int
    token: str
    worker: int
    pid: int
    role: Literal["control", "store", "pulse", "segment", "fetch"]


@message("Welcome")
class Welcome(WorkerSettings):
    """The agent's reply to a control Hello.

    Attributes:
        advertise: The address that this node's process groups bind to.
        outlives_agent: Whether each completed step restarts the orphan timeout.
    """

    job: str
    world_size: int
    orphan_timeout_s: float
    advertise: str
    outlives_agent: bool = False


@message("Fenced")
class Fenced:
    """Rejects a worker, which must exit and not reconnect under this ID."""

    reason: str


@message("LastWordHeard")
class ExitReasonReceived:
    """Agent to worker: the exit reason is queued for the controller and will arrive before the exit itself."""


@message("DumpStacks")
class DumpStacks:
    """Agent to worker: write the Python stacks of all threads to the file named by KEEPSTEP_STACKS."""


@message("PrestartSuccessor")
class PrestartSuccessor:
    """Worker to agent: a peer's failure would restart this worker in place.

    `memory_bytes` is what its script had used when it initialized its process group.
    """

    worker: int
    memory_bytes: int


@dataclass(frozen=True, slots=True)
class HeldInput:
    """A version of a data file, and a path at which the agent can open it."""

    size_bytes: int
    modified_ns: int
    inode: int
    location: str


@message("InputsHeld")
class InputsHeld:
    """Worker to agent: keep these files open for the rank's replacement, in place of those of its last message.

    A rank in transparent mode sends it when the files change, and again in each round of its checks.
    """

    worker: int
    rank: int
    files: tuple[HeldInput, ...]


def kept_input_name(size_bytes: int, modified_ns: int, inode: int) -> str:
    """Return the name of the link to a `HeldInput` in the node's segment directory."""
    return f"input-{inode}-{size_bytes}-{modified_ns}"


@message("JournalKept")
class ReplayLogStored:
    """A rank's replay log of setup collectives, for its replacement. If `whole`, it covers the first steps
    too.
    """

    worker: int
    rank: int
    data: bytes
    whole: bool = False


@message("Fetch")
class Fetch:
    """A worker's request for a rank's state record with this `lineage`, or for its replay log ("journal").

    For a replay log, `lineage=WHOLE` accepts only one that includes the first steps. For a state record,
    `lineage=NEWEST` asks for the last one that the rank stored, which may not have been committed.
    "mirror" asks for a JSON list of the nodes that hold a mirror of the rank. With `replicas`, it asks for some
    of the nodes on which those ranks have stashed their shard under `rank`.
    "values" asks for the `StepValues` that an earlier worker of the rank has left of the step after `lineage`.
    """

    request: int
    what: Literal["record", "journal", "mirror", "values"]
    rank: int
    lineage: str = ""
    replicas: tuple[int, ...] = ()


@message("Fetched")
class Fetched:
    """The reply to Fetch. If nothing was found, `data` is None and `detail` says why."""

    request: int
    data: bytes | None
    detail: str = ""
    holder: str = ""  # peer address of the agent that has the record and its chunks


# ---- store connections ----


@message("StoreRequest")
class StoreRequest:
    """One store operation. `get`, `wait` and `gather` block until the keys exist or the timeout expires.

    `gather` returns the values of the key suffixed with 0 to `amount` - 1, packed by
    `keepstep.wire.store_batch`. Each of those keys must be written only once.

    `meet` blocks until `amount` such requests have named the key. With `discard`, the keys of a `meet` or `gather`
    are deleted once `amount` requests have been answered.

    `multi_set` takes one value for each key, packed in the same way. Any request with an `own_key` first sets that key
    to `value`, which saves each member of an exchange a request.
    """

    request: int
    op: Literal[
        "set",
        "multi_set",
        "get",
        "gather",
        "meet",
        "wait",
        "check",
        "add",
        "compare_set",
        "delete",
        "num_keys",
    ]
    keys: tuple[str, ...] = ()
    value: bytes = b""
    expected: bytes = b""
    amount: int = 0
    timeout_s: float = 30.0
    discard: bool = False
    own_key: str = ""


@message("StoreReply")
class StoreReply:
    """The reply to StoreRequest. If not `ok`, `detail` is "timeout" or describes the error.

    For a `gather` that timed out, `number` is the first missing part.
    """

    request: int
    ok: bool
    values: tuple[bytes, ...] = ()
    number: int = 0
    detail: str = ""


# ---- connections to another node's agent ----


@message("PeerHello")
class PeerHello:
    """The first message to an agent's or worker's TCP listener, wrapped in `keepstep.wire.transport.handshake`.

    Attributes:
        to: The address that the caller dialled. A mismatch means that the connection is being relayed.
        role: "store" for store access, "keep" for state backups, "mirror" for mirror traffic, or "agent" for
            requests between agents. "transfer" and "bandwidth" have listeners of their own.
        worker: The calling worker, or -1 if the role needs none.
    """

    version: int
    node: str
    to: str
    role: Literal["store", "keep", "mirror", "agent", "transfer", "bandwidth"]
    worker: int = -1


@message("PeerWelcome")
class PeerWelcome:
    """The reply to an accepted PeerHello. A rejected one gets `Fenced`."""

    node: str


@message("PeerFetch")
class PeerFetch:
    """An agent's request for another node's best state record, or replay log ("journal"), of a rank.

    `fresh_since` is the generation of the last full restart. Anything older is obsolete.
    """

    what: Literal["record", "journal", "mirror", "values"]
    rank: int
    lineage: str = ""
    fresh_since: int = 0


@message("PeerFetched")
class PeerFetched:
    """The reply to PeerFetch. If nothing matches, `data` is None and `steps` lists the stored steps.

    `kind`, `step` and `worker` identify the record. `played` is the latest generation in which that worker is
    known to have run the rank. `final` means that no node can have a better record from that worker.
    """

    data: bytes | None
    kind: str = ""
    step: int = 0
    worker: int = -1
    played: int = -1
    final: bool = False
    steps: tuple[int, ...] = ()


@message("PeerJournal")
class PeerReplayLog:
    """A rank's replay log, sent by an agent to its backup node."""

    rank: int
    fresh_since: int
    data: bytes
    whole: bool = False


# ---- agent and controller ----


@message("AgentHello")
class AgentHello:
    """An agent's first message to the controller.

    Attributes:
        workers: The workers that are still alive, when reconnecting.
        exited: The status of each worker that exited while the controller was unreachable.
        finished: The exited workers that passed the final commit barrier.
        labels: Placement labels such as "rack" and "zone".
        peer: The agent's address for other nodes, as "HOST:PORT" ("[HOST]:PORT" for IPv6).
        fills: The run of each backfill job whose exit has been or will be reported on this connection.
        pids: The PID of each live worker that has sent Hello.
        mirrors: The ranks whose mirrors it holds. A restarted agent has lost them.
        job: The job that it has joined, when reconnecting.
        instance: Identifies the agent's process. Unlike `pid`, it is unique across machines.
        control_address: Its address on the controller's network, if it advertises one on another network.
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
    mirrors: tuple[int, ...] = ()
    job: str = ""
    instance: str = ""
    control_address: str = ""


@message("JobSpec")
class JobSpec(WorkerSettings):
    """Everything that an agent needs to start the job's workers.

    Attributes:
        world_size: The largest, if the job has a range of nodes. `StartWorker` has the current one.
        ranks_per_node: As requested at launch, even if ranks move later. 0 puts all ranks on one node.
        min_nodes: The lower end of the range of nodes; 0 if the size is fixed.
        launch: "script" (a Python file), "module" (python -m) or "program" (run directly).
        fill_grace_s: The delay between SIGTERM and SIGKILL when a backfill job is preempted.
        tee: torchrun's `-t` value ("0" to "3", or per slot as in "0:1,1:3").
        redirects: torchrun's `-r` value, in the same format.
        preload: Comma-separated modules that each node imports once before forking its workers.
        env: Variables added to the agent's environment for each worker.
        judged_above: For each kind of health reading, the value above which the policy evaluates it even if
            its source reports it as normal.
    """

    job: str
    script: str
    args: tuple[str, ...]
    world_size: int
    ranks_per_node: int = 0
    min_nodes: int = 0
    spares: int = 0
    launch: Launch = "script"
    orphan_timeout_s: float = ISOLATION_TIMEOUT_S
    fill_grace_s: float = 5.0
    tee: str = "0"
    redirects: str = "0"
    working_dir: str = ""
    preload: str = ""
    env: Mapping[str, str] = field(default_factory=dict)
    judged_above: Mapping[str, float] = field(default_factory=dict)


@message("AgentWelcome")
class AgentWelcome:
    """The controller's reply to AgentHello, sent again with longer intervals as the cluster grows.

    `heartbeat_s` is the heartbeat interval and `progress_s` the minimum interval between progress reports.
    """

    job: str
    world_size: int
    spec: JobSpec
    heartbeat_s: float = 0.25
    progress_s: float = 0.2


@message("AnnounceChange")
class AnnounceChange:
    """An Announce encoded as a delta against generation `base`.

    `ranks` maps each changed rank to its worker. The other mappings of `Announce` hold only new or changed
    entries, and `*_gone` the removed ones.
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
    second_keepers: Mapping[str, str] = field(default_factory=dict)
    second_keepers_gone: tuple[str, ...] = ()
    mirrors: Mapping[int, str] = field(default_factory=dict)
    mirrors_gone: tuple[int, ...] = ()
    mirrors_pending: bool = False
    workload: Workload = field(default_factory=Workload)
    hosts: Mapping[int, str] = field(default_factory=dict)
    hosts_gone: tuple[int, ...] = ()
    former_mirrors: Mapping[int, str] = field(default_factory=dict)
    former_mirrors_gone: tuple[int, ...] = ()
    mirror_owners: Mapping[int, int] = field(default_factory=dict)
    mirror_owners_gone: tuple[int, ...] = ()


@message("Ask")
class Ask:
    """An RPC from the controller to an agent.

    `what` names a handler (`keepstep.agent.rpc`) and `about` holds its arguments. If `request` is 0,
    the handler runs but no reply is sent.
    """

    request: int
    what: str
    about: Mapping[str, Any] = field(default_factory=dict)


@message("Answer")
class Answer:
    """The reply to Ask. If not `ok`, `detail` holds a one-line reason."""

    request: int
    ok: bool
    data: bytes = b""
    detail: str = ""


@message("Stop")
class Stop:
    """Tells an agent to stop its workers and exit. `hard` sends SIGKILL without a grace period.

    `exit_code` and `reason` describe how the job ended, for the agent's caller.
    """

    hard: bool
    exit_code: int = 0
    reason: str = ""
