"""Handle agents that join, rejoin or are lost: reconcile their workers and resend missed commands."""

from __future__ import annotations

from keepstep.core.actions import ContinueTraining
from keepstep.core.events import AgentJoined
from keepstep.core.job.broadcast import schedule_broadcast, update_joined_agent
from keepstep.core.job.failures.worker_loss import member_lost, process_lost
from keepstep.core.job.protection.mirrors import reconcile_mirrors
from keepstep.core.job.scheduling.backfill import reconcile_backfill
from keepstep.core.job.scheduling.exclusions import avoid_if_excluded
from keepstep.core.job.scheduling.gpus import offer_slots
from keepstep.core.job.scheduling.migration import end_leave_drain, restart_migrations
from keepstep.core.job.scheduling.preemption import preempted_node_joined, preempted_node_lost
from keepstep.core.job.waiting import refill_later
from keepstep.core.process_status import describe_status
from keepstep.core.state.incident import REHEARSAL
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Worker, WorkerStage
from keepstep.core.state.nodes import AgentConnectionState, NodeState
from keepstep.core.state.recovery import FailureReport


def agent_joined(state: JobState, event: AgentJoined, now_s: float) -> None:
    offer_slots(state, event.node, event.slots)
    reconcile_mirrors(state, event, now_s)
    is_new = event.node not in state.nodes or state.nodes[event.node].link is AgentConnectionState.LOST
    _register_node(state, event)
    state.node_health.absent.discard(event.node)
    known = state.members.workers
    for number in event.workers:
        if number not in known:
            # Reserve the unknown worker's number. Its slot is unknown.
            state.members.adopt(Worker(number=number, node=event.node, slot=-1))
            state.kill(number, f"worker {number} is not in the ledger")
            continue
        known[number].pid = event.pids.get(number, known[number].pid)
        if not known[number].alive:
            _readmit(state, known[number], now_s)
    for number in event.exited:
        lost_worker = known.get(number)
        if lost_worker is not None and not lost_worker.alive and lost_worker.status is None:
            lost_worker.status = event.exited[number]  # it exited while its agent was unreachable
    missing = [w for w in state.members.of_node(event.node) if w.number not in event.workers]
    for worker in missing:
        status = event.exited.get(worker.number)
        text = f"{describe_status(status)} while its agent was disconnected"
        process_lost(state, worker, status, text, now_s, "death")
    preempted_node_joined(state, event.node, now_s)
    end_leave_drain(state, event.node)  # if it is still shutting down, it announces that again
    if is_new and not event.workers:
        avoid_if_excluded(state, event.node, now_s)
    reconcile_backfill(state, event.node, event.fills)
    _resend_commands(state, event.node)
    update_joined_agent(state, event.node, now_s)
    slots_available(state, now_s)


def slots_available(state: JobState, now_s: float) -> None:
    """Schedule new spares when a node's slots become available."""
    # Else done when it closes.
    if state.newest is not None and not state.lifecycle.restarting and state.incident is None:
        refill_later(state, now_s)


def _resend_commands(state: JobState, node: str) -> None:
    """Resend the commands that an agent may have missed while it was disconnected."""
    restart_migrations(state, node)
    for worker in state.members.of_node(node):
        fenced = worker.stage is WorkerStage.RUNNING and (
            worker.number not in state.member_ranks or state.lifecycle.restarting
        )
        if worker.node == node and worker.stage is WorkerStage.ENDING:
            state.kill(worker.number, f"worker {worker.number} should already have exited")
        elif worker.node == node and fenced:
            state.kill(worker.number, f"worker {worker.number} is fenced")
        elif worker.node == node and worker.stage is WorkerStage.IDLE:
            state.members.set_warm_up_requested(worker, False)
            if not state.lifecycle.restarting:
                state.stand_by(worker)
        elif state.resize.released and state.is_member(worker.number):
            state.actions.append(ContinueTraining(worker=worker.number, name=state.resize.released))


def _readmit(state: JobState, worker: Worker, now_s: float) -> None:
    """Handle a worker that was declared lost but is alive. It is kept only if it has not been replaced."""
    worker.stage = WorkerStage.RUNNING
    if not state.is_member(worker.number):
        state.kill(worker.number, f"worker {worker.number} was declared lost with its node")
        return
    reason = f"it rejoined with {worker.node} before it was replaced"
    state.log(f"{state.name(worker.number)}: {reason}")
    until_s = now_s + state.config.report_grace_s
    state.recovery.add_report(
        FailureReport(worker=worker.number, reason=reason, failed_s=now_s, seen_s=now_s, until_s=until_s)
    )


def _register_node(state: JobState, event: AgentJoined) -> None:
    """Register a node, and persist its return, new labels or a new address for later controllers."""
    node = state.nodes.get(event.node)
    known = node is not None and (node.labels, node.peer) == (event.labels, event.peer)
    link = None if node is None else node.link
    if not known or link is AgentConnectionState.LOST:
        body = {"node": event.node, "slots": event.slots, "labels": dict(event.labels), "peer": event.peer}
        state.persist("note", {"about": "node", **body})
        state.resize.node_joined()
        state.restarts.forget_start_failures()  # they may have been due to another machine
    if known and link is not AgentConnectionState.CONNECTED and event.node not in state.node_health.absent:
        state.log(f"the agent of {event.node} has reconnected")
    state.nodes[event.node] = facts = NodeState(name=event.node, labels=event.labels, peer=event.peer)
    state.link(facts, AgentConnectionState.CONNECTED)
    state.members.apply_labels(facts)


def _interrupt_rehearsal(state: JobState, node: str, reason: str, now_s: float) -> None:
    """Count a lost node as a failure, even if a rehearsal has already killed its ranks."""
    if state.incident is None or state.incident.cause != REHEARSAL or state.phase.is_past_training:
        return
    for number in state.gone():
        if (worker := state.members.workers[number]).node == node:
            member_lost(state, worker, "node", f"was lost with node {node} ({reason})", now_s, None)


def node_lost(
    state: JobState, node: str, reason: str, now_s: float, first_evidence_s: float | None = None
) -> None:
    """Declare a node and all of its workers lost. Its ranks become victims of one incident."""
    if node in state.nodes and state.nodes[node].link is not AgentConnectionState.LOST:
        state.link(state.nodes[node], AgentConnectionState.LOST)
        state.persist("note", {"about": "node_lost", "node": node})
    if node not in state.members.slots and not state.has_workers(node):
        return
    in_order = node in state.moves.leaving and not state.has_members(node)
    text = f"node {node} has left" if in_order else f"node {node} is lost"
    state.log(f"{text}: {reason}", "info" if in_order else "error")
    end_leave_drain(state, node)
    preempted_node_lost(state, node, now_s)
    state.node_health.absent.discard(node)
    state.members.withdraw(node)
    reconcile_backfill(state, node, {})
    _interrupt_rehearsal(state, node, reason, now_s)
    for worker in state.members.of_node(node):
        text = f"was lost with node {node} ({reason})"
        process_lost(state, worker, None, text, now_s, "node", first_evidence_s)
    state.spare_pool.links.forget(node)
    schedule_broadcast(state, now_s)
