"""Detect a node that can reach the controller but not the other nodes.

Its agent reports this repeatedly. Between two reports, other nodes probe it and each other, and it is
a suspect if it alone is isolated. If the network splits into larger parts, no part is suspected.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from keepstep.core.actions import DropAgent, Probe
from keepstep.core.detection.rule import Observation, Symptom
from keepstep.core.events import ProbeAnswered, ReachabilityChanged
from keepstep.core.job.failures.node_failure import (
    PROGRESS_EVIDENCE_STEPS,
    SILENT,
)
from keepstep.core.job.protection.copies import live_holders, mirror_nodes
from keepstep.core.state.job_state import JobState
from keepstep.core.state.nodes import AgentConnectionState, NodeState, Partition, PartitionCheck
from keepstep.core.state.suspicions import Suspect

MAX_PROBERS = 8
MAX_CONCURRENT_CHECKS = 8  # concurrent checks; thousands of agents report if the whole network fails
MAX_PROBED_REPLICAS = 3
VALID_S = 2.0


def reachability_changed(state: JobState, event: ReachabilityChanged, now_s: float) -> None:
    """Handle an agent's report that it has lost or regained contact with other nodes."""
    node, calls = state.nodes.get(event.node), state.peer_directory.partition_checks
    if node is None or state.phase.is_past_training:
        return
    for name in [name for name, call in calls.items() if now_s > call.began_s + VALID_S]:
        del calls[name]
    call = calls.get(node.name)
    if event.answered:
        calls.pop(node.name, None)
        state.node_health.partitions.pop(node.name, None)
        if node.link is AgentConnectionState.LOST and node.isolated:
            state.log(f"node {node.name} can reach other nodes again and will rejoin")
            state.actions.append(DropAgent(node=node.name, reason="it can reach other nodes again"))
    elif node.link is not AgentConnectionState.CONNECTED:
        pass  # handled by `node_failure`
    elif call is None:
        _start_check(state, node, now_s)
    elif _is_isolated(state, call):
        known = state.node_health.partitions.get(node.name)
        state.node_health.partitions[node.name] = Partition(
            since_s=call.began_s if known is None else known.since_s,
            seen_s=now_s,
            published=call.published if known is None else known.published,
            missed_by=tuple(sorted(call.missing)),
            unreached=call.unreached,
            covered_on=_mirrors_of(state, node) if known is None else known.covered_on,
        )


def _mirrors_of(state: JobState, node: NodeState) -> dict[int, str]:
    ranks = {state.rank_of(worker.number) for worker in state.members.of_node(node.name)}
    return {rank: mirror.covered_on for rank, mirror in state.mirrors.by_rank.items() if rank in ranks}


def partitioned_nodes(state: JobState, now_s: float) -> Iterator[Suspect]:
    """Yield the connected nodes that are still known to be isolated."""
    for name, partition in list(state.node_health.partitions.items()):
        node = state.nodes[name]
        is_training = state.progress.published >= partition.published + PROGRESS_EVIDENCE_STEPS
        if is_training or node.loss_logged or node.link is AgentConnectionState.LOST:
            del state.node_health.partitions[name]
            continue
        is_outdated = now_s > partition.seen_s + 2 * VALID_S  # one check may be inconclusive
        if is_outdated or node.suspect:
            continue
        minimum_s = (PROGRESS_EVIDENCE_STEPS + 1) * state.moves.step_timer.step_s
        yield Suspect(
            key=name,
            observation=Observation(
                symptom=Symptom.UNREACHABLE, since_s=partition.since_s, minimum_s=minimum_s
            ),
            reason=f"its agent is connected, but {', '.join(partition.missed_by)} cannot reach it at {node.peer}",
        )


def partition_probe_answered(state: JobState, event: ProbeAnswered) -> None:
    """Record a probe result in the partition checks that it belongs to."""
    for name, call in state.peer_directory.partition_checks.items():
        if event.node == name and event.outcome == SILENT:
            call.missing.add(event.by)
        elif event.by == call.asked[0] and event.outcome != SILENT:
            call.others_connected |= event.node == call.asked[1]
            call.unreached.discard(event.node)


def _is_isolated(state: JobState, call: PartitionCheck) -> bool:
    still_training = state.progress.published >= call.published + PROGRESS_EVIDENCE_STEPS
    return call.others_connected and call.missing.issuperset(call.asked) and not still_training


def _nodes_with_copies(state: JobState, node: NodeState) -> Iterator[str]:
    """Yield the nodes with the mirrors of a node's ranks, and those with their first few replicas."""
    if (partition := state.node_health.partitions.get(node.name)) is not None:
        yield from partition.covered_on.values()
    for worker in state.members.of_node(node.name):
        if (rank := state.rank_of(worker.number)) is not None:
            yield from mirror_nodes(state, rank)
            yield from (holder.node for holder in islice(live_holders(state, rank), MAX_PROBED_REPLICAS))


def _start_check(state: JobState, node: NodeState, now_s: float) -> None:
    connected_nodes, calls = state.peer_directory.connected_nodes, state.peer_directory.partition_checks
    if len(calls) >= MAX_CONCURRENT_CHECKS:
        return
    spread = islice(connected_nodes.values(), 0, None, -(-len(connected_nodes) // MAX_PROBERS))
    others = [other for other in spread if other is not node and other.peer]
    if len(others) < 2:
        return  # with two nodes, the faulty side cannot be identified
    asked = tuple(other.name for other in others)
    # A failed switch may have cut off the copies too, although their agents are connected.
    unreached = {name for name in _nodes_with_copies(state, node) if name in connected_nodes} - {
        node.name,
        asked[0],
    }
    controls = [(asked[0], connected_nodes[name]) for name in sorted({asked[1], *unreached})]
    calls[node.name] = PartitionCheck(
        asked=asked, unreached=unreached, began_s=now_s, published=state.progress.published
    )
    timeout_s = state.config.probe_timeout_s
    for by, probed in (*((name, node) for name in asked), *controls):
        state.actions.append(Probe(node=probed.name, peer=probed.peer, by=by, timeout_s=timeout_s))
