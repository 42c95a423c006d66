"""Node-level faults: machine failures, network partitions and agent restarts.

The core receives the events that the real controller would produce: disconnects, missed heartbeats and probe
results.
"""

from __future__ import annotations

from collections.abc import Callable

from keepstep.core.actions import Probe
from keepstep.core.detection.heartbeats import ASKING_S
from keepstep.core.events import (
    AgentDisconnected,
    AgentJoined,
    HeartbeatLate,
    HeartbeatMissed,
    ProbeAnswered,
    WorkerIdle,
)
from keepstep.core.worker.phase import WorkerPhase
from keepstep.sim import api
from keepstep.sim.event_queue import Channel

SILENCE_TOLD_S = 1.0
VICTIM = "n1"


class Reach:
    """Tracks which nodes are currently reachable from the controller and the other nodes."""

    def __init__(self, cluster: api.Cluster) -> None:
        self._cluster = cluster
        self.cut: set[str] = set()
        self._held: dict[str, list[Callable[[], None]]] = {}

    def away(self, node: str) -> bool:
        """Return whether a live node's agent is restarting, in which case its messages are held."""
        return node in self._held

    def hold(self, node: str, errand: Callable[[], None]) -> None:
        self._held[node].append(errand)

    def outcome(self, node: str) -> str:
        """Return the result of probing the node."""
        if node in self.cut:
            return "silent"
        if node not in self._cluster.channels:
            return "refused" if self._cluster.chance(0.5) else "silent"
        return "refused" if self.away(node) else "reached"

    def leave(self, node: str) -> None:
        self._held.setdefault(node, [])

    def come_back(self, node: str) -> list[Callable[[], None]]:
        return self._held.pop(node, [])


def page_published(cluster: api.Cluster, worker: api.Worker) -> int:
    """Return the latest published step among the workers on this worker's node that share its fresh
    generation.
    """
    if worker.machine.generation is None:
        return 0
    world_of = cluster.invariants.world_of
    world = world_of(worker.machine.generation.number)
    return max(
        w.published
        for w in cluster.workers.values()
        if w.node == worker.node
        and w.machine.generation is not None
        and world_of(w.machine.generation.number) == world
    )


def can_be_lost(cluster: api.Cluster) -> bool:
    return VICTIM in cluster.channels and not any(w.finished for w in cluster.workers.values())


def of_victim(cluster: api.Cluster) -> list[api.Worker]:
    return [w for w in cluster.workers.values() if w.alive and w.node == VICTIM]


def lose_node(cluster: api.Cluster) -> None:
    """Kill the machine: its agent and workers die together, and all connections break."""
    if not can_be_lost(cluster):
        return
    cluster.tell(f"*** node {VICTIM} is lost")
    del cluster.channels[VICTIM]
    cluster.reach.come_back(VICTIM)
    for worker in of_victim(cluster):
        cluster.exit(worker, -9)
    cluster.fills.lose(VICTIM)
    cluster.deliver(AgentDisconnected(node=VICTIM, reason="connection reset"), Channel(cluster.agenda))


def cut_node(cluster: api.Cluster) -> None:
    """Partition the node: its processes keep running but cannot communicate. The partition heals later."""
    if not can_be_lost(cluster) or cluster.reach.away(VICTIM):
        return
    cluster.tell(f"*** {VICTIM} is partitioned from the network")
    channel = cluster.channels.pop(VICTIM)
    cluster.reach.cut.add(VICTIM)
    for worker in of_victim(cluster):
        if worker.room is not None:
            worker.room.leave(worker)
            worker.room.fail_one(worker)
    began_s = cluster.agenda.now_s
    heals_s = cluster.delay(20.0)

    def doubted() -> None:
        if VICTIM in cluster.reach.cut and cluster.end is None:
            cluster.deliver(HeartbeatLate(node=VICTIM), Channel(cluster.agenda))

    def still_silent() -> None:
        if VICTIM in cluster.reach.cut and cluster.end is None:
            event = HeartbeatMissed(node=VICTIM, silent_s=cluster.agenda.now_s - began_s)
            cluster.deliver(event, Channel(cluster.agenda))
            cluster.agenda.after(SILENCE_TOLD_S, still_silent)

    def heal() -> None:
        cluster.tell(f"the network partition of {VICTIM} heals")
        cluster.reach.cut.discard(VICTIM)
        cluster.channels[VICTIM] = channel
        cluster.reach.leave(VICTIM)
        _join_again(cluster)

    cluster.agenda.after(SILENCE_TOLD_S - ASKING_S, doubted)
    cluster.agenda.after(SILENCE_TOLD_S, still_silent)
    cluster.agenda.after(heals_s, heal)


def restart_agent(cluster: api.Cluster) -> None:
    """Restart the agent. Its workers keep running, and their messages are held until it reconnects."""
    if VICTIM not in cluster.channels or cluster.reach.away(VICTIM):
        return
    cluster.tell(f"*** the agent of {VICTIM} dies")
    cluster.fills.lose(VICTIM)  # backfill jobs die with their agent
    cluster.reach.leave(VICTIM)
    cluster.deliver(AgentDisconnected(node=VICTIM, reason="connection reset"), Channel(cluster.agenda))

    def come_back() -> None:
        if not cluster.reach.away(VICTIM) or VICTIM not in cluster.channels:
            return
        cluster.tell(f"the agent of {VICTIM} has restarted")
        _join_again(cluster)

    cluster.agenda.after(0.05 + cluster.delay(2.0), come_back)


def _join_again(cluster: api.Cluster) -> None:
    """Reconnect the agent. The connection takes effect when the core receives its hello."""
    hello = joined(cluster, VICTIM)

    def heard() -> None:
        if VICTIM not in cluster.channels or not cluster.reach.away(VICTIM):
            return
        held = cluster.reach.come_back(VICTIM)
        cluster.hear(hello)
        parked_again(cluster, VICTIM)
        for errand in held:
            errand()

    cluster.channels[VICTIM].send(cluster.delay(0.01), heard)


def parked_again(cluster: api.Cluster, node: str) -> None:
    """Resend a node's idle workers, as an agent does after its hello."""
    for worker in list(cluster.workers.values()):
        parked = worker.alive and worker.readiness and worker.machine.phase is WorkerPhase.PARKED
        if parked and worker.node == node:
            cluster.hear(WorkerIdle(worker=worker.number, readiness=worker.readiness))


def joined(cluster: api.Cluster, node: str) -> AgentJoined:
    """Build the event that a node's agent causes when it connects."""
    here = [worker for worker in cluster.workers.values() if worker.node == node]
    return AgentJoined(
        node=node,
        slots=cluster.nodes[node],
        workers=tuple(w.number for w in here if w.alive),
        exited={w.number: w.status for w in here if w.status is not None},
        finished=tuple(w.number for w in here if w.finished),
        peer=f"{node}:1",
        fills=cluster.fills.known(node),
    )


def answer_probe(cluster: api.Cluster, probe: Probe) -> None:
    """Execute a probe from one node to another, and report the result."""
    if probe.by not in cluster.channels or cluster.reach.away(probe.by):
        return
    outcome = cluster.reach.outcome(probe.node)
    takes_s = probe.timeout_s if outcome == "silent" else cluster.delay(0.01)
    event = ProbeAnswered(node=probe.node, by=probe.by, outcome=outcome)
    cluster.agenda.after(takes_s, lambda: cluster.deliver(event, Channel(cluster.agenda)))
