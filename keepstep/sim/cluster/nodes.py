"""Node-level faults: machine failures, network partitions and agent restarts.

The core receives the events that the real controller would produce: disconnects, missed heartbeats and probe
results.
"""

from __future__ import annotations

from collections.abc import Callable

from keepstep.core.actions import Probe
from keepstep.core.events import (
    AgentDisconnected,
    AgentJoined,
    HeartbeatMissed,
    ProbeAnswered,
    WorkerIdle,
)
from keepstep.core.worker.phase import WorkerPhase
from keepstep.sim.cluster import api
from keepstep.sim.event_queue import DelayedChannel

HEARTBEAT_TIMEOUT_S = 1.0
VICTIM = "n1"


class Reachability:
    """Tracks which nodes are currently reachable from the controller and the other nodes."""

    def __init__(self, cluster: api.ClusterApi) -> None:
        self._cluster = cluster
        self.cut: set[str] = set()
        self.silent: dict[str, str] = {}  # by node whose connections stay open, the outcome of a probe
        self._held: dict[str, list[Callable[[], None]]] = {}

    def away(self, node: str) -> bool:
        """Return whether a live node's agent is restarting, in which case its messages are held."""
        return node in self._held

    def hold(self, node: str, callback: Callable[[], None]) -> None:
        self._held[node].append(callback)

    def outcome(self, node: str) -> str:
        """Return the result of probing the node."""
        if node in self.cut:
            return "silent"
        if node not in self._cluster.channels:
            return "refused" if self._cluster.chance(0.5) else "silent"
        return "refused" if self.away(node) else "reached"

    def leave(self, node: str) -> None:
        self._held.setdefault(node, [])

    def reconnect(self, node: str) -> list[Callable[[], None]]:
        return self._held.pop(node, [])


def published_step(cluster: api.ClusterApi, worker: api.WorkerApi) -> int:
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


def can_be_lost(cluster: api.ClusterApi) -> bool:
    return VICTIM in cluster.channels and not any(w.finished for w in cluster.workers.values())


def victim_workers(cluster: api.ClusterApi) -> list[api.WorkerApi]:
    return [w for w in cluster.workers.values() if w.alive and w.node == VICTIM]


def lose_node(cluster: api.ClusterApi) -> None:
    """Kill the machine: its agent and workers die together, and all connections break."""
    if not can_be_lost(cluster):
        return
    cluster.log(f"*** node {VICTIM} is lost")
    del cluster.channels[VICTIM]
    cluster.reachability.reconnect(VICTIM)
    for worker in victim_workers(cluster):
        cluster.exit(worker, -9)
    cluster.fills.lose(VICTIM)
    cluster.mirrors.lose(VICTIM)
    cluster.deliver(
        AgentDisconnected(node=VICTIM, reason="connection reset"), DelayedChannel(cluster.event_queue)
    )


def partition_node(cluster: api.ClusterApi) -> None:
    """Partition the node: its processes keep running but cannot communicate. The partition heals later."""
    if not can_be_lost(cluster) or cluster.reachability.away(VICTIM):
        return
    cluster.log(f"*** {VICTIM} is partitioned from the network")
    channel = cluster.channels.pop(VICTIM)
    cluster.reachability.cut.add(VICTIM)
    for worker in victim_workers(cluster):
        if worker.communicator is not None:
            worker.communicator.leave(worker)
            worker.communicator.fail_one(worker)
    began_s = cluster.event_queue.now_s
    heals_s = cluster.delay(20.0)

    def heartbeat_missed() -> None:
        if VICTIM in cluster.reachability.cut and cluster.end is None:
            event = HeartbeatMissed(node=VICTIM, silent_s=cluster.event_queue.now_s - began_s)
            cluster.deliver(event, DelayedChannel(cluster.event_queue))
            cluster.event_queue.after(HEARTBEAT_TIMEOUT_S, heartbeat_missed)

    def heal() -> None:
        cluster.log(f"the network partition of {VICTIM} heals")
        cluster.reachability.cut.discard(VICTIM)
        cluster.channels[VICTIM] = channel
        cluster.reachability.leave(VICTIM)
        _rejoin(cluster)

    cluster.event_queue.after(HEARTBEAT_TIMEOUT_S, heartbeat_missed)
    cluster.event_queue.after(heals_s, heal)


def restart_agent(cluster: api.ClusterApi) -> None:
    """Restart the agent. Its workers keep running, and their messages are held until it reconnects."""
    if VICTIM not in cluster.channels or cluster.reachability.away(VICTIM):
        return
    cluster.log(f"*** the agent of {VICTIM} dies")
    cluster.fills.lose(VICTIM)  # backfill jobs die with their agent
    cluster.mirrors.lose(VICTIM)
    cluster.reachability.leave(VICTIM)
    cluster.deliver(
        AgentDisconnected(node=VICTIM, reason="connection reset"), DelayedChannel(cluster.event_queue)
    )

    def reconnect() -> None:
        if not cluster.reachability.away(VICTIM) or VICTIM not in cluster.channels:
            return
        cluster.log(f"the agent of {VICTIM} has restarted")
        _rejoin(cluster)

    cluster.event_queue.after(0.05 + cluster.delay(2.0), reconnect)


def _rejoin(cluster: api.ClusterApi) -> None:
    """Reconnect the agent. The connection takes effect when the core receives its hello."""
    hello = joined(cluster, VICTIM)

    def arrived() -> None:
        if VICTIM not in cluster.channels or not cluster.reachability.away(VICTIM):
            return
        held = cluster.reachability.reconnect(VICTIM)
        cluster.dispatch(hello)
        for callback in held:
            callback()
        resend_reports(cluster, VICTIM)

    cluster.channels[VICTIM].send(cluster.delay(0.01), arrived)


def resend_reports(cluster: api.ClusterApi, node: str) -> None:
    """Resend a node's idle workers and its ranks' reports on their state, as an agent does after its hello."""
    for worker in list(cluster.workers.values()):
        idle = worker.alive and worker.readiness and worker.machine.phase is WorkerPhase.IDLE
        if idle and worker.node == node:
            cluster.dispatch(WorkerIdle(worker=worker.number, readiness=worker.readiness))
        for event in worker.resent_reports() if worker.alive and worker.node == node else ():
            cluster.deliver(event, worker.channel)  # behind its older reports


def joined(cluster: api.ClusterApi, node: str) -> AgentJoined:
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


def answer_probe(cluster: api.ClusterApi, probe: Probe) -> None:
    """Execute a probe from one node to another, and report the result."""
    if probe.by not in cluster.channels or cluster.reachability.away(probe.by):
        return
    outcome = cluster.reachability.outcome(probe.node)
    takes_s = probe.timeout_s if outcome == "silent" else cluster.delay(0.01)
    event = ProbeAnswered(node=probe.node, by=probe.by, outcome=outcome)
    cluster.event_queue.after(takes_s, lambda: cluster.deliver(event, DelayedChannel(cluster.event_queue)))
