"""Record a missing node as the cause when a job ends or restarts because its ranks have lost their peers.

Without a recovery, a survivor fails long before the node would be declared lost. This gives up no node.
"""

from __future__ import annotations

from keepstep.core.state.incident import Victim
from keepstep.core.state.job_state import JobState
from keepstep.core.state.nodes import AgentConnectionState, NodeState


def blame_missing_nodes(state: JobState, now_s: float) -> str | None:
    """Make the ranks on nodes that do not respond the victims of an incident. Return the first one's reason, if any."""
    if state.config.observe or (state.generations and state.lifecycle.restarting):
        return None
    ranks = state.member_ranks if state.generations else state.members.launch.ranks
    known = set() if state.incident is None else {victim.worker for victim in state.incident.victims}
    first_reason = None
    for number, rank in ranks.items():
        worker = state.members.workers[number]
        node = state.nodes.get(worker.node)
        if node is None or worker.status is not None or (why := _why_missing(state, node)) is None:
            continue
        reason = f"rank {rank}: worker {number} was lost with node {node.name} ({why})"
        victim = Victim(
            worker=number, rank=rank, node=node.name, cause="node", reason=reason, step=worker.step
        )
        if number not in known:
            state.open_incident("node", reason, now_s, None, victim)
        first_reason = first_reason or reason
    return first_reason


def _why_missing(state: JobState, node: NodeState) -> str | None:
    if node.name in state.node_health.absent:
        return None  # agents rejoin a restarted controller one at a time
    return {
        AgentConnectionState.DISCONNECTED: "its agent disconnected",
        AgentConnectionState.SILENT: "its agent sends no heartbeats",
        AgentConnectionState.LOST: "its agent is gone",
    }.get(node.link)
