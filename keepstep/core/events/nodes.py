"""Events about agents, nodes and their spares."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from keepstep.core.message import AgentEvent, Event, ResentEvent, message

# ---- agents and nodes -----------------------------------------------------------------------------


@message("AgentJoined")
class AgentJoined(Event):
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


@message("AgentDisconnected")
class AgentDisconnected(Event):
    """An agent's connection closed. Its workers may still be running, and it may rejoin."""

    node: str
    reason: str
    first_evidence_s: float | None = None


@message("AgentLost")
class AgentLost(Event):
    """A node's agent is permanently gone, along with all of its workers."""

    node: str
    reason: str
    first_evidence_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatMissed(Event):
    """A connected agent has sent nothing for `silent_s` seconds, longer than its heartbeat timeout."""

    node: str
    silent_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatResumed(Event):
    """An agent that had missed its heartbeats sent a message on the same connection."""

    node: str


@message("Knocked")
class ReachabilityChanged(AgentEvent):
    """An agent's probes of another node stopped being answered, or are answered again."""

    node: str
    answered: bool


@message("ProbeAnswered")
class ProbeAnswered(AgentEvent):
    """The result of node `by` probing the agent of `node` (reply to `Probe`).

    `outcome` is "reached" (connection accepted), "refused" (no agent is listening) or "silent" (timed out).
    """

    node: str
    by: str
    outcome: str


# ---- spares ---------------------------------------------------------------------------------------


@message("WorkerParked")
class WorkerIdle(ResentEvent):
    """A worker is waiting for a rank. `readiness` is "warm" (in init()) or "hot" (model built and warmed up).

    `held_bytes` is the device or host memory that a hot spare uses, or 0 if unknown. `pid` is for display.
    `uncontained_reason` is the notice of a spare whose sandbox cannot contain native code, and which therefore must
    run no drill or early warm-up.
    """

    worker: int
    readiness: str
    held_bytes: int = 0
    pid: int = 0
    uncontained_reason: str = ""


@message("SpareChecked")
class SpareChecked(ResentEvent):
    """The result of a spare's self-test, run before it becomes idle and on `CheckSpare`.

    `ok` is True if the device computed a known result correctly; otherwise `detail` says what failed.
    `free_bytes` is the free device or host memory, or 0 if unknown.
    """

    worker: int
    ok: bool
    detail: str = ""
    free_bytes: int = 0
    seconds: float = 0.0


@message("LinkMeasured")
class LinkMeasured(Event):
    """The bandwidth from `node` to `to` (reply to `MeasureLink`). On failure, `detail` says why."""

    node: str
    to: str
    bytes_per_s: int = 0
    latency_s: float = 0.0
    detail: str = ""
