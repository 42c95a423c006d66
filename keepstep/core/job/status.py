"""The JSON snapshot of the controller's state that `keepstep status` shows."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any

from keepstep.core.job.checkpoint_rules import checkpoint_status
from keepstep.core.job.protection.backups import ranks_without_backup
from keepstep.core.job.protection.copies import has_local_mirror, writer_node
from keepstep.core.job.protection.mirror_table import lost_with_host
from keepstep.core.job.protection.protection_status import reported_protection
from keepstep.core.job.protection.script_restarts import failure_outcome
from keepstep.core.job.protection.shared_mirrors import sharing_status
from keepstep.core.job.rereading import needed_status, progress_status
from keepstep.core.job.retries.rehearsal import why_reject_rehearsal
from keepstep.core.job.scheduling.spare_checks import passed_all_checks
from keepstep.core.job.suspicions.costs import script_timeout_s
from keepstep.core.launch import BEFORE_INIT
from keepstep.core.state.incident import REHEARSAL
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Worker, WorkerStage
from keepstep.core.state.nodes import AgentConnectionState, NodeState
from keepstep.core.state.scheduling.spares import UNAVAILABLE


def job_phase(state: JobState) -> str:
    """Return "setup", "running", "migrating", "rehearsing", "recovering", "waiting", "finished" or "failed"."""
    if state.lifecycle.over is not None:
        return "finished" if state.lifecycle.over.exit_code == 0 else "failed"
    if state.lifecycle.finishing:
        return "finished"
    if state.incident is not None and state.incident.cause == REHEARSAL and not state.lifecycle.restarting:
        return "rehearsing"
    if (waiting := _waiting(state)) is not None and waiting["until_s"] is not None:
        return "waiting"
    if state.incident is not None:
        moving = state.incident.cause == "migration" and not state.incident.victims
        return "migrating" if moving else "recovering"
    return "running" if state.progress.setup_over else "setup"


def _waiting(state: JobState) -> dict[str, Any] | None:
    """Describe the current wait. One for storage also spans the attempts between its pauses."""
    waiting = state.waiting
    outage = None if state.phase.is_past_training or state.checkpoints.last else state.outage
    if outage is not None and (waiting is None or outage.blocks_training):
        until_s = outage.until_s if outage.blocks_training else None
        return {"for": outage.awaited, "since_s": outage.since_s, "until_s": until_s}
    if waiting is None:
        return None
    return {"for": waiting.what, "since_s": waiting.since_s, "until_s": waiting.until_s}


def _awaited(state: JobState) -> dict[str, Any] | None:
    """Describe the wait for live ranks. It may be part of a healthy job, so it does not change the job's phase."""
    suspicions = state.suspicions
    is_current = suspicions.running_at_step == state.progress.published and state.incident is None
    wait = suspicions.silent or (suspicions.running if is_current else None)
    if wait is None or state.lifecycle.over is not None:
        return None
    return {
        "for": wait.text,
        "since_s": wait.since_s,
        "until_s": None if wait.until_s == math.inf else wait.until_s,
    }


def snapshot(state: JobState, most: int | None = None) -> dict[str, Any]:
    """Return the generation, ranks, spares, free slots, open incident and current wait.

    With more than `most` ranks, only notable ones are listed (see `_notable_ranks`), because listing thousands blocks
    the controller.
    """
    newest = None if state.lifecycle.restarting else state.newest
    members = state.members
    protection_status = reported_protection(state)
    rank_workers = newest.ranks if newest else ()
    few = most is None or len(rank_workers) <= most
    shown = range(len(rank_workers)) if few else _notable_ranks(state, rank_workers, most or 0)
    ranks = [
        {
            "rank": rank,
            **_worker(members.workers.get(rank_workers[rank]), rank_workers[rank], state.finish.final_step),
        }
        for rank in shown
    ]
    running = set(newest.members) if newest else set()
    others = members.alive_except(running)
    return {
        "job": state.config.job,
        "state": job_phase(state),
        "world_size": state.config.world_size,
        "size_range": state.config.size_range(),
        "generation": newest.number if newest else None,
        "published": state.progress.published,
        "final_step": state.finish.final_step,
        "ranks": ranks,
        "ranks_not_shown": len(rank_workers) - len(ranks),
        "ranks_playing": members.count_running(rank_workers),
        "spares": [_spare(state, w) for w in others if w.active],
        "ending": [_worker(w, w.number) for w in others if w.stage is WorkerStage.ENDING],
        "free_slots": [{"node": node, "slot": slot} for node, slot in state.free_slots()],
        "nodes": [_node(state, facts) for facts in state.nodes.values()],
        "incident": state.incident.body() if state.incident else None,
        "incidents": state.incident_count,
        "spares_wanted": state.config.spares,
        "restarts": state.restarts.total,
        "waiting": _waiting(state),
        "awaited": _awaited(state),
        "script_timeout_s": script_timeout_s(state),
        "moves": [move.body() for _, move in sorted(state.moves.by_rank.items())],
        "fill": [job.body() for job in state.fill.jobs.values()],
        "draining": dict(state.moves.draining),
        "leaving": sorted(state.moves.leaving),
        "verdicts": list(state.policy.verdicts.values()),
        "kept_out": [{"node": node, "slot": slot} for node, slot in sorted(state.members.quarantined)],
        "exit_code": state.lifecycle.over.exit_code if state.lifecycle.over else None,
        "reason": state.lifecycle.over.reason if state.lifecycle.over else "",
        "stopped": state.lifecycle.stopping is not None and state.lifecycle.stopping.by == "stop",
        "origin": state.config.origin.body(),
        "add_node_advice": state.config.add_node_advice,
        "ledger_lost": state.ledger_lost,
        "unkept_ranks": ranks_without_backup(state),
        "mirrors": _mirrors(state),
        "observe": state.config.observe,
        "protection_mode": members.launch.mode or None,
        "checkpoints": checkpoint_status(state),
        "checkpoint_node": state.checkpoints.node,
        "verification": _verification(state),
        "rehearsal": state.rehearsal.body() if state.rehearsal else None,
        "can_rehearse": why_reject_rehearsal(state, protection_status) is None,
        "rereading_needed": needed_status(state),
        "rereading": progress_status(state),
        "notices": list(state.verification.notices),
        "protection": {
            "on": protection_status.on,
            "starting": job_phase(state) == "setup" and (protection_status.starting or protection_status.on),
            "reason": protection_status.reason,
            "ranks": list(protection_status.ranks),
            "on_failure": None
            if protection_status.on or protection_status.tries_recovery
            else failure_outcome(state),
        },
    }


def _mirrors(state: JobState) -> dict[str, Any]:
    """Return the mirrors' coverage. `reason` is that of the first uncovered rank."""
    mirrors = state.mirrors
    reasons = {rank: mirrors.by_rank[rank].reason for rank in mirrors.uncovered}
    if suspected := state.node_health.suspected:
        for rank, mirror in mirrors.by_rank.items():
            if mirror.covered_on in suspected:
                reasons[rank] = f"{mirror.covered_on} does not respond"
    uncovered = sorted(reasons)
    local = sorted(rank for rank in mirrors.by_rank if has_local_mirror(state, rank))
    # Other mirrors can be sent again by their ranks, so their nodes are free to go.
    needed = {*local, *mirrors.former_nodes}
    if state.incident is not None:
        needed.update(mirrors.by_rank.keys() - mirrors.uncovered)
    covered_by_owners = sum(owner not in reasons for owner in mirrors.owners().values())
    covered_locally = [rank for rank in local if rank not in reasons]
    return {
        "redundancy": state.config.redundancy,
        "covered": len(mirrors.by_rank) - len(uncovered) + covered_by_owners,
        "uncovered_ranks": uncovered,
        "local_ranks": lost_with_host(
            mirrors.by_rank, covered_locally, lambda rank: writer_node(state, rank)
        ),
        "slow_network": mirrors.locality.status(),
        "nvlink": sharing_status(state),
        "needed_nodes": sorted({mirrors.by_rank[rank].covered_on for rank in needed}),
        "reason": reasons[uncovered[0]] if uncovered else "",
        "memory_bytes": sum(one.memory_bytes for one in mirrors.by_rank.values() if one.node),
        "step_bytes": sum(one.step_bytes for one in mirrors.by_rank.values() if one.node),
    }


def _verification(state: JobState) -> dict[str, Any] | None:
    if not state.transparent:
        return None
    return state.verification.body(state.config.world_size, drills_on=state.config.drill_interval_s > 0)


def _notable_ranks(state: JobState, rank_workers: Sequence[int], most: int) -> Iterable[int]:
    """Select up to `most` lost ranks, up to `most` lagging ranks, and the ranks of `most` unreachable nodes.

    Further unreachable nodes contribute one rank each, so that they can be counted. The slowest and fastest
    ranks are always included, to show the job's progress.
    """
    workers = state.members.workers
    steps = [worker.step if (worker := workers.get(number)) else 0 for number in rank_workers]
    ahead = max(steps, default=0)
    behind = min(filter(None, steps), default=0)
    found = {steps.index(ahead), steps.index(behind or ahead)}
    found.update(islice((rank for rank, step in enumerate(steps) if step < ahead - 1), most))
    found.update(state.member_ranks[number] for number in state.gone()[:most])
    away = (node.name for node in state.nodes.values() if node.link is not AgentConnectionState.CONNECTED)
    for place, node in enumerate(away):
        here = [
            worker.number for worker in state.members.of_node(node) if worker.number in state.member_ranks
        ]
        found.update(state.member_ranks[number] for number in (here if place < most else here[:1]))
    return sorted(found)


def _node(state: JobState, facts: NodeState) -> dict[str, Any]:
    return {
        "node": facts.name,
        "slots": state.members.slots.get(facts.name, 0),
        "labels": dict(facts.labels),
        "peer": facts.peer,
        "state": facts.link.value,
        "silent_s": facts.silent_s,
    }


def _spare(state: JobState, worker: Worker) -> dict[str, Any]:
    """Describe a spare. Its readiness is left empty until all of its checks have passed."""
    body = _worker(worker, worker.number)
    if worker.node in state.node_health.suspected or worker.node in state.moves.draining:
        return {**body, "readiness": UNAVAILABLE}
    return body if passed_all_checks(state, worker) else {**body, "readiness": ""}


def _worker(worker: Worker | None, number: int, last_step: int = 0) -> dict[str, Any]:
    if worker is None:
        return {"worker": number, "node": None, "slot": None, "standing": "unknown", "step": 0}
    return {
        "worker": number,
        "node": worker.node,
        "slot": worker.slot,
        "standing": worker.stage.value,
        "readiness": "warm" if worker.readiness == BEFORE_INIT else worker.readiness,
        "pid": worker.pid or None,
        # The final commit barrier increments the counter but is not a step.
        "step": min(worker.step, last_step or worker.step),
    }
