"""Collect the evidence against nodes whose agents are silent or disconnected, for `keepstep.core.job.suspicions`.

A starved or restarting agent misses heartbeats while its ranks train on. So other nodes probe the machine, with a TCP
connect that its kernel accepts however busy the agent is. Published steps count as signs of life, because every step
needs all ranks. Only an exit or an error is proof: a closed connection together with failed collectives on other nodes,
or an agent that has exited and does not return.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import islice

from keepstep.core.actions import DropAgent, Probe
from keepstep.core.detection.rule import Observation, Symptom
from keepstep.core.events import (
    AgentDisconnected,
    HeartbeatMissed,
    HeartbeatResumed,
    ProbeAnswered,
)
from keepstep.core.job.failures.agents import node_lost, slots_available
from keepstep.core.job.observe_mode import observe_node
from keepstep.core.job.protection.copies import holds_last_copy
from keepstep.core.state.incident import SUSPICION
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.nodes import (
    UNDATED,
    AgentConnectionState,
    NodeState,
    ProbeRound,
    domain_of,
    shared_levels,
)
from keepstep.core.state.suspicions import Suspect
from keepstep.exit_codes import EXIT_PEER_LOST

MAX_PROBERS = 3
PROBER_CANDIDATES = 64
PROBE_INTERVAL_S = 1.0
RETURN_GRACE_S = 5.0
SILENT = "silent"
REACHED = "reached"
# Ranks that passed the commit barrier before the node went silent can still publish one step.
PROGRESS_EVIDENCE_STEPS = 2


def agent_disconnected(state: JobState, event: AgentDisconnected, now_s: float) -> None:
    """Mark a node as disconnected and probe it. Its workers may still be running."""
    node = state.nodes.get(event.node)
    if node is None or node.link is AgentConnectionState.LOST:
        return
    if not node.suspect:
        _begin_absence(state, node, now_s)
        # The controller closes a silent agent's connection itself, which says nothing about the agent.
        node.agent_exited = True
    if event.first_evidence_s is not None:
        node.since_s = event.first_evidence_s
    state.link(node, AgentConnectionState.DISCONNECTED)
    node.reachable = False
    if state.has_workers(node.name):
        state.log(
            f"the agent of {node.name} disconnected ({event.reason}); its workers may still be running",
            "warning",
        )
    start_probes(state, node, now_s)


def _begin_absence(state: JobState, node: NodeState, since_s: float) -> None:
    node.since_s = since_s
    node.published_then = node.published_seen = state.progress.published
    node.loss_logged = node.reachable = node.accepts_probes = node.agent_exited = False
    node.missed_by = ()


def heartbeat_missed(state: JobState, event: HeartbeatMissed, now_s: float) -> None:
    """Mark a node as missing heartbeats. The event repeats while that lasts."""
    node = state.nodes.get(event.node)
    if node is None or node.link in (AgentConnectionState.LOST, AgentConnectionState.DISCONNECTED):
        return
    node.silent_s = event.silent_s
    if node.link is AgentConnectionState.CONNECTED:
        _begin_absence(state, node, now_s - event.silent_s)
        state.link(node, AgentConnectionState.SILENT)
    if node.probe_round is None:
        node.reachable = False
        start_probes(state, node, now_s)


def heartbeat_resumed(state: JobState, event: HeartbeatResumed, now_s: float) -> None:
    """Handle resumed heartbeats. An agent that was declared lost does not know it and must rejoin."""
    node = state.nodes.get(event.node)
    if node is not None and node.link is AgentConnectionState.LOST:
        reason = "it was declared lost while its heartbeats were missing"
        state.log(f"node {node.name} is responding again; {reason}, so it must rejoin", "warning")
        state.actions.append(DropAgent(node=node.name, reason=reason))
    if node is not None and node.link is AgentConnectionState.SILENT:
        node.probe_round = None
        node.reachable = False
        node.missed_by = ()
        node.silent_s = 0.0
        state.link(node, AgentConnectionState.CONNECTED)
        slots_available(state, now_s)


def probe_answered(state: JobState, event: ProbeAnswered) -> None:
    node = state.nodes.get(event.node)
    if node is not None and node.probe_round is not None and event.by in node.probe_round.asked:
        node.probe_round.answers[event.by] = event.outcome


def suspect_nodes(state: JobState, now_s: float) -> Iterator[Suspect]:
    """Bring the evidence up to date, and yield it. A node's proofs come before its mere silence."""
    grace_s = _grace_s(state)
    for node in state.suspects():
        if node.loss_logged or (state.lifecycle.finishing and not state.has_workers(node.name)):
            continue
        _read_probes(node, now_s)
        _update_suspect(state, node, now_s)
        yield from _proofs(state, node, grace_s)
        yield _silence(state, node, now_s)


def may_explain_report(state: JobState, now_s: float) -> bool:
    """Return whether to hold the failure report briefly, because a suspect node with ranks may explain it."""
    failure_report = state.recovery.failure_report
    if failure_report is None:
        return False
    if now_s < failure_report.seen_s + RETURN_GRACE_S and state.node_health.absent & state.member_nodes():
        return True  # after a controller restart, rejoining agents will report any deaths
    if now_s >= failure_report.seen_s + state.config.suspect_hold_s:
        return False
    return any(
        (node.link is AgentConnectionState.DISCONNECTED or not node.reachable)
        and not node.loss_logged
        and _loss_is_actionable(state, node)
        for node in state.suspects()
    )


def probe_deadlines(state: JobState, now_s: float) -> list[float]:
    """Return the future times at which probes end or begin, or a held failure report is released."""
    deadlines = []
    for node in state.suspects():
        if node.probe_round is not None:
            deadlines.append(node.probe_round.until_s)
        if node.link is AgentConnectionState.DISCONNECTED:
            deadlines.append(node.asked_s + PROBE_INTERVAL_S)
    if (report := state.recovery.failure_report) is not None:
        deadlines += [report.seen_s + state.config.suspect_hold_s, report.seen_s + RETURN_GRACE_S]
    return [mark for mark in deadlines if mark > now_s]


# ---- one node -----------------------------------------------------------------------------------------


def _update_suspect(state: JobState, node: NodeState, now_s: float) -> None:
    """Update a suspect's timestamps and evidence of progress, and probe it again if that is due."""
    if node.since_s == UNDATED:  # restored from the ledger: allow its agent time to rejoin
        node.since_s, node.asked_s = now_s + RETURN_GRACE_S, now_s + RETURN_GRACE_S - PROBE_INTERVAL_S
        node.published_then = node.published_seen = state.progress.published
    if state.progress.published > node.published_seen and state.has_members(node.name):
        node.published_seen = state.progress.published
        if state.progress.published >= node.published_then + PROGRESS_EVIDENCE_STEPS:
            node.progress_s = now_s
    if (
        node.link is AgentConnectionState.DISCONNECTED
        and node.probe_round is None
        and now_s >= node.asked_s + PROBE_INTERVAL_S
    ):
        start_probes(state, node, now_s)


def _read_probes(node: NodeState, now_s: float) -> None:
    probe_round = node.probe_round
    if probe_round is None or not (probe_round.complete or now_s >= probe_round.until_s):
        return
    node.probe_round = None
    if not (outcomes := set(probe_round.answers.values())):
        return
    node.probed_s = node.asked_s
    node.reachable = outcomes != {SILENT}
    node.accepts_probes = REACHED in outcomes
    if node.accepts_probes and node.missed_by:
        node.progress_s = now_s  # its link is back, and its connections have yet to retransmit
    node.missed_by = () if node.reachable else tuple(sorted(probe_round.answers))
    if node.reachable:
        node.agent_exited = not node.accepts_probes and node.link is AgentConnectionState.DISCONNECTED


def _silence(state: JobState, node: NodeState, now_s: float) -> Suspect:
    since_s = max(node.since_s, node.progress_s)
    # Its ranks may be training, which takes a few steps to show.
    steps = PROGRESS_EVIDENCE_STEPS + 1 if state.has_members(node.name) else 0
    minimum_s = steps * state.moves.step_timer.step_s
    if node.missed_by:
        probers = ", ".join(node.missed_by)
        reason = (
            f"it sent no heartbeat for {now_s - node.since_s:.1f} s, and {probers} cannot reach it either"
        )
    elif node.link is AgentConnectionState.DISCONNECTED:
        minimum_s = max(minimum_s, state.config.agent_wait_s)
        reason = f"its agent did not reconnect within {now_s - since_s:.0f} s"
    else:
        # If no prober has answered either, the fault may be the controller's.
        is_probed = node.probed_s >= node.since_s
        minimum_s = max(minimum_s, state.config.agent_wait_s) if is_probed else math.inf
        no_step = " and no step completed" if steps else ""
        reason = f"its agent sent no heartbeat{no_step} for {now_s - since_s:.0f} s"
    observation = Observation(symptom=Symptom.UNREACHABLE, since_s=since_s, minimum_s=minimum_s)
    return Suspect(key=node.name, observation=observation, reason=reason)


def _proofs(state: JobState, node: NodeState, grace_s: float) -> Iterator[Suspect]:
    """Yield the exits and errors that count against a node, each with the time that its agent gets to restart."""
    config = state.config

    def proof(since_s: float, minimum_s: float, reason: str) -> Suspect:
        since_s = max(since_s, node.since_s)
        observation = Observation(symptom=Symptom.PROOF, since_s=since_s, minimum_s=minimum_s)
        return Suspect(key=node.name, observation=observation, reason=reason)

    has_failed = state.has_proven_failure() and not state.lifecycle.finishing
    is_disconnected = node.link is AgentConnectionState.DISCONNECTED
    seen_s = _unexplained_s(state) if has_failed else None
    if seen_s is not None and (is_disconnected or node.missed_by) and _is_blamed(state, node):
        sign = "its agent disconnected" if is_disconnected else "it is unreachable"
        yield proof(seen_s, grace_s, f"{sign} and {_describe_report(state)}")
    may_have_died = node.agent_exited or (has_failed and is_disconnected)
    if may_have_died and (announced_s := _awaited_by_recovery_s(state, node)) is not None:
        waited = f"the recovery has waited {config.node_stalled_s:g} s for its ranks"
        yield proof(announced_s, config.node_stalled_s, f"its agent is disconnected and {waited}")
    if not node.agent_exited:
        return
    has_peers = state.has_members(node.name) and _ranks_elsewhere(state, node)
    if has_failed and has_peers and node.missed_by:
        yield proof(
            node.since_s, 0.0, f"its agent has exited, and {', '.join(node.missed_by)} cannot reach it"
        )
    reason = f"its agent did not reconnect within {config.agent_wait_s:g} s"
    # Workers outlive their agent. If they had died with it, their peers would have seen the connections close.
    if has_failed or node.missed_by or not has_peers or state.phase is not JobPhase.RUNNING:
        yield proof(node.progress_s, config.agent_wait_s, reason)
    elif state.incident is not None and SUSPICION in state.incident.evidence:
        # This recovery has closed those connections itself, so no peer can report the deaths.
        yield proof(max(node.progress_s, state.incident.opened_s), config.agent_wait_s, reason)


def _is_blamed(state: JobState, node: NodeState) -> bool:
    """Return whether an unexplained failure report is evidence enough against a disconnected node."""
    if not _loss_is_actionable(state, node) or not _reported_from_other_node(state, node):
        return False
    return state.config.observe or not holds_last_copy(state, node.name)


def declare_lost(state: JobState, node: NodeState, reason: str, now_s: float) -> None:
    """Declare the node lost. In observe mode, only record that, once."""
    node.probe_round = None
    if (partition := state.node_health.partitions.pop(node.name, None)) is not None:
        node.since_s = partition.since_s
        node.isolated = True
    if not state.config.observe:
        node_lost(state, node.name, reason, now_s, min(node.since_s, now_s))
    elif not node.loss_logged:
        node.loss_logged = True
        observe_node(state, node, reason, now_s)


def _unexplained_s(state: JobState) -> float | None:
    """Return when members first reported a failure that no known death explains, or None."""
    gone = state.gone()
    if state.config.observe:  # an exit after failed collectives is a symptom, not a cause
        gone = [number for number in gone if state.members.workers[number].status != EXIT_PEER_LOST]
    if gone:
        return None  # a known death explains the report
    if state.recovery.failure_report is not None:
        return state.recovery.failure_report.seen_s
    incident = state.incident
    return incident.opened_s if incident is not None and not incident.victims else None


def _describe_report(state: JobState) -> str:
    if state.recovery.failure_report is not None:
        return f"{state.name(state.recovery.failure_report.worker)} lost its peers ({state.recovery.failure_report.reason})"
    return "ranks on other nodes lost their peers"


def _reported_from_other_node(state: JobState, node: NodeState) -> bool:
    """Return whether the failure report came from another node. Its own ranks are no evidence against it."""
    if state.recovery.failure_report is None:
        return True
    worker = state.members.workers.get(state.recovery.failure_report.worker)
    return worker is not None and worker.node != node.name


def _grace_s(state: JobState) -> float:
    """Return the grace period. It is longer if most agents are unreachable: the controller may be isolated."""
    nodes = state.member_nodes()
    away = sum(node.name in nodes for node in state.suspects())
    return state.config.node_grace_s if 2 * away <= max(2, len(nodes)) else RETURN_GRACE_S


def _awaited_by_recovery_s(state: JobState, node: NodeState) -> float | None:
    """Return since when a recovery has waited for the ranks of a node, if it can do without them.

    They may have died with their agent, in which case their deaths would never be reported.
    """
    incident = state.incident
    if incident is None or incident.announced_s is None or state.gone() or not _replaceable(state, node):
        return None
    if holds_last_copy(state, node.name):
        return None
    return incident.announced_s


def _loss_is_actionable(state: JobState, node: NodeState) -> bool:
    """Return whether the node's loss would be acted on. Observe mode records it even without spares."""
    if state.config.observe:
        return state.has_members(node.name) and _ranks_elsewhere(state, node)
    return _replaceable(state, node)


def _replaceable(state: JobState, node: NodeState) -> bool:
    """Return whether the node has ranks and there is capacity to replace them. If not, waiting is the only
    option.
    """
    members = sum(state.is_member(worker.number) for worker in state.members.of_node(node.name))
    if not members or not _ranks_elsewhere(state, node):
        return False
    spares = sum(spare.node != node.name for spare in state.reserves())
    room = spares + sum(name != node.name for name, _ in state.free_slots()) + state.config.can_preempt
    return members <= room


def _ranks_elsewhere(state: JobState, node: NodeState) -> bool:
    return any(name != node.name for name in state.member_nodes())


def start_probes(state: JobState, node: NodeState, now_s: float) -> None:
    """Ask other connected nodes to probe this one, preferring nodes in other failure domains."""
    if not node.peer:
        return
    levels = state.config.domains
    own = domain_of(node, levels)
    node.asked_s = now_s
    # Thousands of nodes may need probing at once, so choose from an evenly spaced sample.
    connected_nodes = state.peer_directory.connected_nodes
    some = islice(connected_nodes.values(), 0, None, max(1, len(connected_nodes) // PROBER_CANDIDATES))
    probers = [other for other in some if other.name != node.name and other.peer]
    probers.sort(key=lambda other: shared_levels(domain_of(other, levels), own))
    chosen = tuple(other.name for other in probers[:MAX_PROBERS])
    if not chosen:
        return
    timeout_s = state.config.probe_timeout_s
    node.probe_round = ProbeRound(asked=chosen, until_s=now_s + timeout_s + state.config.probe_slack_s)
    for by in chosen:
        state.actions.append(Probe(node=node.name, peer=node.peer, by=by, timeout_s=timeout_s))
