"""Decide when to declare a node lost.

Two independent signs are required. Any of these pairs is enough:

- Its agent disconnected, and ranks on other nodes report failed collectives that nothing else explains.
- Its agent is silent or disconnected, and no other node can reach its machine. A probe is a TCP connect,
  which the kernel accepts even if the agent is starved or stopped.
- Its agent stays silent or disconnected for `agent_wait_s`, and its ranks publish no step in that time.

A node with ranks is not declared lost while steps are being published, because every step needs all ranks.
Steps say nothing about a node without ranks. Failure reports do not count against a node that holds the last copy
of a shard: they may only mean that its agent, which can host the store, is restarting. A silent node gets a few
seconds to return, unless it can be replaced at once.
A frozen node that holds the last copy of a shard gets `spare_timeout_s`, unless the job has a checkpoint.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice

from keepstep.core.actions import DropAgent, Probe
from keepstep.core.events import (
    AgentDisconnected,
    HeartbeatLate,
    HeartbeatMissed,
    HeartbeatResumed,
    ProbeAnswered,
)
from keepstep.core.job.failures.agents import node_lost, slots_available
from keepstep.core.job.observe_mode import observe_node
from keepstep.core.job.protection.copies import holds_last_copy, survives_without_nodes
from keepstep.core.job.protection.restart_budget import may_restart_all
from keepstep.core.state.job_state import JobState
from keepstep.core.state.nodes import (
    UNDATED,
    AgentConnectionState,
    NodeState,
    ProbeRound,
    domain_of,
    shared_levels,
)
from keepstep.exit_codes import EXIT_PEER_LOST

MAX_PROBERS = 3
PROBER_CANDIDATES = 64
PROBE_INTERVAL_S = 1.0
CONTROLLER_PAUSE_S = 0.5
RETURN_GRACE_S = 5.0
LINK_OUTAGE_S = 5.0  # time for a link to come back
SAME_OUTAGE_S = 2.0  # nodes that fall silent within this time probably share the cause
FEW_SUSPECTS = 32
CHECK_INTERVAL_S = 0.1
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
        node.since_s, node.published_then = now_s, state.progress.published
        node.published_seen, node.loss_logged = state.progress.published, False
        node.frozen = False
    state.link(node, AgentConnectionState.DISCONNECTED)
    node.reachable = False
    if state.has_workers(node.name):
        state.log(
            f"the agent of {node.name} disconnected ({event.reason}); its workers may still be running",
            "warning",
        )
    _start_probes(state, node, now_s)


def heartbeat_late(state: JobState, event: HeartbeatLate, now_s: float) -> None:
    """Start probing early, so that the results are ready if the heartbeat times out."""
    node = state.nodes.get(event.node)
    if node is not None and node.link is AgentConnectionState.CONNECTED:
        _start_probes(state, node, now_s)


def heartbeat_missed(state: JobState, event: HeartbeatMissed, now_s: float) -> None:
    """Mark a node as missing heartbeats. The event repeats while that lasts."""
    node = state.nodes.get(event.node)
    if node is None or node.link in (AgentConnectionState.LOST, AgentConnectionState.DISCONNECTED):
        return
    node.silent_s = event.silent_s
    if node.link is AgentConnectionState.CONNECTED:
        node.since_s, node.published_then = now_s - event.silent_s, state.progress.published
        node.published_seen, node.loss_logged = state.progress.published, False
        node.reachable = node.frozen = False
        if node.asked_s < node.since_s:
            node.probe_round = None  # it belongs to an earlier outage
        state.link(node, AgentConnectionState.SILENT)
    if node.probe_round is None:
        node.reachable = False
        _start_probes(state, node, now_s)


def heartbeat_resumed(state: JobState, event: HeartbeatResumed, now_s: float) -> None:
    """Handle resumed heartbeats. An agent that was declared lost does not know it and must rejoin."""
    node = state.nodes.get(event.node)
    if node is not None and node.link is AgentConnectionState.LOST:
        reason = "it was declared lost while its heartbeats were missing"
        state.log(f"node {node.name} is responding again; {reason}, so it must rejoin", "warning")
        state.actions.append(DropAgent(node=node.name, reason=reason))
    if node is not None and node.link is AgentConnectionState.SILENT:
        node.probe_round, node.reachable, node.silent_s = None, False, 0.0
        state.link(node, AgentConnectionState.CONNECTED)
        slots_available(state, now_s)


def probe_answered(state: JobState, event: ProbeAnswered) -> None:
    node = state.nodes.get(event.node)
    if node is not None and node.probe_round is not None and event.by in node.probe_round.asked:
        node.probe_round.answers[event.by] = event.outcome


def watch_nodes(state: JobState, now_s: float) -> None:
    """Check suspect nodes and declare the failed ones lost. Idempotent."""
    if not state.node_health.suspected:
        state.node_health.watch_due_s = None
        return
    if now_s < next_check_s(state):
        return
    _extend_after_pause(state, now_s)
    state.node_health.checked_s = now_s
    if state.lifecycle.pending_exit is None:
        grace_s = _grace_s(state)
        for node in state.suspects():
            within_wait = now_s < node.since_s + state.config.agent_wait_s
            if state.lifecycle.finishing and (within_wait or not state.has_workers(node.name)):
                continue  # nothing to recover, and it may still return with its workers' exit statuses
            _update_suspect(state, node, now_s)
            reason = _loss_reason(state, node, now_s, grace_s)
            if reason is not None:
                declare_lost(state, node, reason, now_s)
    state.node_health.watch_due_s = min(watch_deadlines(state, now_s), default=None)


def next_check_s(state: JobState) -> float:
    """Return the earliest time of the next check of suspect nodes.

    A few suspects are checked on every event. With many, as when the controller's own network fails, checks
    are rate-limited so that they do not starve other work.
    """
    return (
        state.node_health.checked_s + CHECK_INTERVAL_S
        if len(state.node_health.suspected) > FEW_SUSPECTS
        else state.node_health.checked_s
    )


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


def watch_deadlines(state: JobState, now_s: float) -> list[float]:
    """Return the future times at which `watch_nodes` must run even if no event arrives."""
    config = state.config
    if len(state.node_health.suspected) > FEW_SUSPECTS:
        return [max(now_s, next_check_s(state))]
    deadlines: list[float | None] = []
    grace_s = _grace_s(state)
    for node in state.suspects():
        if node.probe_round is not None:
            deadlines.append(node.probe_round.until_s)
        if node.link is AgentConnectionState.DISCONNECTED:
            deadlines += [
                _wait_until_s(state, node),
                _stalled_until_s(state, node),
                node.asked_s + PROBE_INTERVAL_S,
            ]
            seen_s = _unexplained_s(state)
            if seen_s is not None:
                deadlines.append(max(node.since_s, seen_s) + grace_s)
    if state.recovery.failure_report is not None and state.node_health.suspected:
        deadlines += [
            state.recovery.failure_report.seen_s + hold_s
            for hold_s in (config.suspect_hold_s, RETURN_GRACE_S)
        ]
    return [mark for mark in deadlines if mark is not None and mark > now_s]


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
        _start_probes(state, node, now_s)


def _loss_reason(state: JobState, node: NodeState, now_s: float, grace_s: float) -> str | None:
    """Return why the node should be declared lost now, or None."""
    config = state.config
    if node.link is AgentConnectionState.DISCONNECTED:
        seen_s = _unexplained_s(state)
        if seen_s is not None and now_s >= max(node.since_s, seen_s) + grace_s and _is_blamed(state, node):
            return f"its agent disconnected and {_describe_report(state)}"
        if (stalled_s := _stalled_until_s(state, node)) is not None and now_s >= stalled_s:
            return (
                f"its agent is disconnected and the recovery has waited {config.node_stalled_s:g} s for "
                "its ranks"
            )
        # The controller itself closes a frozen agent's connection after a while, which is no new evidence.
        may_thaw = node.frozen and now_s < node.since_s + config.spare_timeout_s
        if now_s >= _wait_until_s(state, node) and not (may_thaw and _holds_all_progress(state, node)):
            return f"its agent did not reconnect within {config.agent_wait_s:g} s"
    probe_round = node.probe_round
    if probe_round is None or not (probe_round.complete or now_s >= probe_round.until_s):
        return None
    node.probe_round = None
    outcomes = set(probe_round.answers.values())
    node.reachable = bool(outcomes - {SILENT})
    # The kernel accepts probes even if no process can run, for example on a hung disk or while swapping.
    if outcomes and now_s >= _wait_until_s(state, node):
        if not state.has_members(node.name):
            return f"its agent sent no heartbeat for {config.agent_wait_s:g} s"
        if is_dispensable(state, node) or _can_roll_back_without(state, node, now_s):
            return f"its agent sent no heartbeat and no step completed for {config.agent_wait_s:g} s"
        if REACHED in outcomes and not node.frozen and _holds_all_progress(state, node):
            state.log(
                f"node {node.name} is frozen, but holds the last copy of a shard, and there is no checkpoint: "
                f"waiting for it, for at most {config.spare_timeout_s:.0f} s",
                "warning",
            )
        node.frozen = REACHED in outcomes
    if node.reachable or not outcomes:
        return None
    # This evidence expires, because steps that were reported late may predate the outage.
    if node.progress_s > max(node.since_s, now_s - config.node_stalled_s):
        node.reachable = True  # every published step needs its ranks
        return None
    if state.has_members(node.name) and not _ranks_elsewhere(state, node):
        return None  # it holds all of the state, so waiting is better than losing it
    if now_s < node.since_s + LINK_OUTAGE_S and _is_worth_waiting_for(state, node):
        return None
    probers = ", ".join(sorted(probe_round.answers))
    return f"it sent no heartbeat for {now_s - node.since_s:.1f} s, and {probers} cannot reach it either"


def _can_roll_back_without(state: JobState, node: NodeState, now_s: float) -> bool:
    """Return whether other nodes could run this node's ranks from a checkpoint."""
    return state.checkpoints.saved_step > 0 and _replaceable(state, node) and may_restart_all(state, now_s)


def _holds_all_progress(state: JobState, node: NodeState) -> bool:
    """Return whether the job would lose all its steps with this node."""
    return not (state.config.observe or state.checkpoints.saved_step) and holds_last_copy(state, node.name)


def _is_worth_waiting_for(state: JobState, node: NodeState) -> bool:
    """Return whether a node's link may come back, and declaring it lost now gains nothing or could lose steps."""
    if node.link is not AgentConnectionState.SILENT or state.config.observe:
        return False
    # After the failure of a switch or of the controller's link, the copies and spares may be cut off too.
    if any(other is not node and _fell_silent_with(other, node) for other in state.nodes.values()):
        return True
    if not state.has_members(node.name):
        return True  # nothing waits for it, and its spares would have to start again
    lacks_backup = any(
        worker.number in state.protection.missing_backups for worker in state.members.of_node(node.name)
    )
    return lacks_backup or not _replaceable(state, node) or holds_last_copy(state, node.name)


def _fell_silent_with(other: NodeState, node: NodeState) -> bool:
    answers = {} if other.probe_round is None else other.probe_round.answers
    if other.reachable or {*answers.values()} - {SILENT}:
        return False
    if other.link is AgentConnectionState.CONNECTED:  # it is probed as soon as its heartbeat is late
        return other.probe_round is not None and other.asked_s >= node.since_s
    return other.link is AgentConnectionState.SILENT and abs(other.since_s - node.since_s) < SAME_OUTAGE_S


def _is_blamed(state: JobState, node: NodeState) -> bool:
    """Return whether an unexplained failure report is evidence enough against a disconnected node."""
    if not _loss_is_actionable(state, node) or not _reported_from_other_node(state, node):
        return False
    return state.config.observe or not holds_last_copy(state, node.name)


def is_dispensable(state: JobState, node: NodeState, unreached: Collection[str] = ()) -> bool:
    """Return whether other nodes can run this node's ranks and hold replicas or mirrors of their state.

    Copies on the `unreached` nodes do not count.
    """
    if not _loss_is_actionable(state, node):
        return False
    ranks = (state.rank_of(worker.number) for worker in state.members.of_node(node.name))
    return all(
        survives_without_nodes(state, rank, (node.name, *unreached)) for rank in ranks if rank is not None
    )


def declare_lost(state: JobState, node: NodeState, reason: str, now_s: float) -> None:
    """Declare the node lost. In observe mode, only record that, once."""
    node.probe_round = None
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


def _wait_until_s(state: JobState, node: NodeState) -> float:
    return max(node.since_s, node.progress_s) + state.config.agent_wait_s


def _stalled_until_s(state: JobState, node: NodeState) -> float | None:
    """Return when a recovery stops waiting for the ranks of a disconnected node, or None to keep waiting.

    They may have died with their agent, in which case their deaths would never be reported.
    """
    incident = state.incident
    if incident is None or incident.announced_s is None or state.gone() or not _replaceable(state, node):
        return None
    if holds_last_copy(state, node.name):
        return None
    return max(node.since_s, incident.announced_s) + state.config.node_stalled_s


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


def _extend_after_pause(state: JobState, now_s: float) -> None:
    """Extend the deadlines if the controller was stopped or starved, because it may have missed messages."""
    late_s = 0.0 if state.node_health.watch_due_s is None else now_s - state.node_health.watch_due_s
    if late_s < CONTROLLER_PAUSE_S:
        return
    for node in state.suspects():
        node.probe_round = None
        if node.since_s != UNDATED:
            node.since_s += late_s
        node.asked_s = now_s
    state.recovery.postpone_report(late_s)


def _start_probes(state: JobState, node: NodeState, now_s: float) -> None:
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
