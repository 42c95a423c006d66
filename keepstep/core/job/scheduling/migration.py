"""Live migration: move a rank to another worker while training continues.

The source serves its state while the target builds the rank and copies it. The planned generation is then
persisted and announced, and the source signals the switch in the commit barrier. Losing a target before that
does not affect training. `advance_migrations` runs only while there is no failure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from keepstep.core.actions import Prepare, ServeMigration
from keepstep.core.events import (
    DrainRequested,
    LeaveAnnounced,
    MigrationRequested,
    MigrationSourceReady,
    MigrationSourceStopped,
    MigrationTargetReady,
)
from keepstep.core.failure_reports import LOOP, RECORD_CHECK, SCRIPT
from keepstep.core.job.broadcast import announce, start_generation
from keepstep.core.job.protection.placement import group_of, target_for, vacancies
from keepstep.core.job.protection.self_checks import why_check_fails
from keepstep.core.job.scheduling.backfill import describe_evictions, reclaim, reclaim_slot
from keepstep.core.job.scheduling.node_groups import (
    OpenSlot,
    count_attempt,
    count_slot_failure,
    groups_to_reunite,
    plan_migration,
)
from keepstep.core.job.scheduling.preemption import request_machine
from keepstep.core.job.scheduling.probation import clear_probation
from keepstep.core.job.waiting import refill_later
from keepstep.core.state.generations import planned_generation
from keepstep.core.state.incident_text import WHOLE_NODE_PREFIX, plain_migration_reason
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.membership import Worker, WorkerStage
from keepstep.core.state.nodes import UNDATED
from keepstep.core.state.scheduling.migrations import (
    DRAIN_PREFIX,
    NODE_GROUP,
    OWN_AGENT,
    POLICY,
    Migration,
    MigrationStage,
)
from keepstep.core.state.scheduling.probation import SlotOrNode
from keepstep.core.timeouts import RULES, Workload

MAX_LOST_TARGETS = 3  # a migration is canceled after losing this many targets


# ---- requests ---------------------------------------------------------------------------------------


def why_reject_migration(state: JobState, rank: int, to: str) -> str | None:
    """Return why a migration would be rejected, or None."""
    size = state.config.world_size
    if not 0 <= rank < size:
        return f"there is no rank {rank}: this job has ranks 0 to {size - 1}"
    if rank in state.moves.by_rank:
        move = state.moves.by_rank[rank]
        return f"rank {rank} is already migrating (stage {move.stage.value}, reason: {move.reason})"
    if state.phase is JobPhase.OVER or state.lifecycle.finishing:
        return "the job has finished"
    if why := why_check_fails(state, SCRIPT) or why_check_fails(state, LOOP):
        return f"protection is off: {why}"
    if state.lifecycle.restarting or state.newest is None or not state.progress.setup_over:
        return f"the job is still in setup: ranks can be migrated from step {state.setup_steps} on"
    if state.config.observe:
        return "ranks cannot be migrated with --mode observe"
    return None if not to else _target_node_rejection(state, rank, to)


def _target_node_rejection(state: JobState, rank: int, to: str) -> str | None:
    if to not in state.members.slots:
        known = ", ".join(sorted(state.members.slots)) or "none"
        return f"there is no node {to}: the nodes are {known}"
    if to in state.moves.draining:
        return f"node {to} is being drained ({state.moves.draining[to]}): undrain it first"
    claimed = state.claimed_spares()
    spare = any(w.node == to and w.number not in claimed for w in state.reserves())
    if not spare and not any(node == to for node, _ in state.free_slots()):
        return f"node {to} is full: it has neither an idle spare nor a free slot for rank {rank}"
    return None


def why_reject_drain(state: JobState, node: str) -> str | None:
    """Return why a drain would be rejected, or None."""
    if node not in state.members.slots:
        known = ", ".join(sorted(state.members.slots)) or "none"
        return f"there is no node {node}: the nodes are {known}"
    # A drain for a symptom ends by itself, so one for another reason must be able to take its place.
    if node in state.moves.draining and not state.spare_pool.probations.is_drained(node):
        return f"node {node} is already being drained ({state.moves.draining[node]})"
    return None


def clear_drain(state: JobState, node: str, *, repeats_self_tests: bool = False) -> None:
    """Make a node and its slots available again.

    Args:
        repeats_self_tests: Whether that includes the slots that have failed their self-tests. One more failure
            quarantines such a slot again.
    """
    candidates = state.members.quarantined if repeats_self_tests else state.policy_quarantined
    quarantined = [place for place in candidates if place[0] == node]
    state.exclusions.drain_ended(node)
    state.moves.draining.pop(node, None)
    state.moves.leaving.discard(node)
    state.moves.by_policy.discard(node)
    was_on_probation = state.spare_pool.probations.is_drained(node)
    clear_probation(state, (node, None))
    if was_on_probation and not repeats_self_tests:
        return  # that drain has quarantined nothing, so these slots have faults of their own
    state.policy.shared.forget_handled(node)
    for place in quarantined:
        clear_probation(state, place)
    state.lift_policy_quarantine(quarantined)


def migration_requested(
    state: JobState, event: MigrationRequested, now_s: float, *, decision: int | None = None
) -> None:
    """Begin a migration. If the policy asks for it, `decision` is the number of its decision."""
    refusal = why_reject_migration(state, event.rank, event.to)
    if refusal is not None:
        state.log(f"rank {event.rank} will not be migrated: {refusal}", "warning")
        return
    if state.config.replace_unit != "node":
        _begin_migration(
            state,
            event.rank,
            event.reason,
            event.by,
            f"rank {event.rank}",
            now_s,
            event.to,
            decision=decision,
        )
        return
    node = state.node_of_rank(event.rank)
    for rank in ranks_on(state, node) or [event.rank]:
        if rank not in state.moves.by_rank:
            why = event.reason if rank == event.rank else f"{WHOLE_NODE_PREFIX}{event.reason}"
            _begin_migration(state, rank, why, event.by, node, now_s, event.to, decision=decision)


def drain_requested(
    state: JobState, event: DrainRequested, now_s: float, *, decision: int | None = None
) -> None:
    """Begin a drain. If the policy asks for it, `decision` is the number of its decision."""
    refusal = why_reject_drain(state, event.node)
    if refusal is not None:
        state.log(f"cannot drain node {event.node}: {refusal}", "warning")
        return
    if state.spare_pool.probations.is_drained(event.node):
        clear_drain(state, event.node)
    state.moves.draining[event.node] = event.reason
    state.moves.drain_decisions[event.node] = decision
    if event.by == POLICY:
        state.moves.by_policy.add(event.node)
    body = {"node": event.node, "reason": event.reason, "by": event.by, "decision": decision}
    state.persist("note", {"about": "drain", **body})
    ranks = ranks_on(state, event.node)
    what = f"migrating ranks {', '.join(map(str, ranks))}" if ranks else "it runs no ranks"
    state.log(f"draining node {event.node} ({event.reason}): {what}; no new workers will start there")
    if state.newest is not None:
        refill_later(state, now_s)  # replaces the node's spares


def leave_announced(state: JobState, event: LeaveAnnounced, now_s: float) -> None:
    """Drain a node that is shutting down, until it has left or rejoined."""
    if event.node in state.members.slots:
        # If all nodes get the signal, moving their mirrors would only delay the last save.
        state.moves.evacuations_due_s.setdefault(event.node, now_s + state.config.signal_gather_s)
    if why_reject_drain(state, event.node) is None:
        reason = f"it is shutting down ({event.reason})"
        drain_requested(state, DrainRequested(node=event.node, reason=reason, by=OWN_AGENT), now_s)
        state.moves.leaving.add(event.node)  # only now, because replacing an earlier drain clears it


def end_leave_drain(state: JobState, node: str) -> None:
    """End the drain that a node's agent requested, because that agent has exited or been replaced."""
    state.moves.evacuations_due_s.pop(node, None)
    if node in state.moves.evacuated:
        state.moves.evacuated.discard(node)
        state.mirrors.review_all()
    if node in state.moves.leaving:
        state.moves.leaving.discard(node)
        state.moves.draining.pop(node, None)
        state.persist("note", {"about": "left", "node": node})


def end_drain(state: JobState, node: str, now_s: float, *, repeats_self_tests: bool = False) -> None:
    """Persist `clear_drain`, and cancel the migrations that the drain has begun."""
    clear_drain(state, node, repeats_self_tests=repeats_self_tests)
    state.persist("note", {"about": "undrain", "node": node, "self_tests": repeats_self_tests})
    state.log(f"node {node} is available again")
    refill_later(state, now_s)
    for rank, move in list(state.moves.by_rank.items()):
        must_leave = _slot_of_source(state, move) in state.members.quarantined
        if move.unit == node and move.stage is not MigrationStage.SWITCHING and not must_leave:
            _cancel(state, rank, f"node {node} is available again", now_s)


def end_probation(state: JobState, place: SlotOrNode, now_s: float) -> None:
    """Return a place to service if it is on probation.

    A migration that its symptom has caused is canceled if it still waits for a target, or for the source's answer.
    """
    if place not in state.spare_pool.probations.current:
        return
    node, slot = place
    if slot is None:
        end_drain(state, node, now_s)
        return
    moves = list(state.moves.by_rank.values())
    units = {
        move.unit
        for move in moves
        if (move.target is None or move.stage is MigrationStage.LENDING)
        and _slot_of_source(state, move) == place
        and _is_for_symptom(state, move)
    }
    units -= {move.unit for move in moves if _slot_of_source(state, move) in state.members.quarantined}
    clear_probation(state, place)
    state.persist("note", {"about": "probation_ended", "node": node, "slot": slot})
    state.log(f"slot {slot} of {node} is no longer avoided")
    for move in moves:
        if move.unit in units and move.stage is not MigrationStage.SWITCHING:
            _cancel(state, move.rank, "the symptom has passed", now_s)
    refill_later(state, now_s)


def _slot_of_source(state: JobState, move: Migration) -> tuple[str, int]:
    source = state.members.workers[move.source]
    return source.node, source.slot


def _is_for_symptom(state: JobState, move: Migration) -> bool:
    """Return whether the rank migrates only because its slot is on probation."""
    node, slot = _slot_of_source(state, move)
    is_on_probation = (node, slot) in state.spare_pool.probations.current
    return move.by == POLICY and is_on_probation and node not in state.moves.draining


def ranks_on(state: JobState, node: str) -> list[int]:
    """Return the ranks that run on a node."""
    return (
        []
        if state.newest is None
        else [r for r in range(len(state.newest.ranks)) if state.node_of_rank(r) == node]
    )


def _begin_migration(
    state: JobState,
    rank: int,
    reason: str,
    by: str,
    unit: str,
    now_s: float,
    to: str = "",
    *,
    decision: int | None = None,
) -> None:
    assert state.newest is not None
    source = state.newest.ranks[rank]
    move = Migration(
        rank=rank, source=source, reason=reason, by=by, unit=unit, to=to, decision=decision, asked_s=now_s
    )
    state.moves.by_rank[rank] = move
    worker = state.members.workers[source]
    if move.is_manual:
        state.node_groups.detach(rank)
    elif (
        by == POLICY
        and group_of(state, rank)
        and (worker.node, worker.slot) not in state.members.quarantined
        and (worker.node, worker.slot) not in state.spare_pool.probations.current
    ):
        count_slot_failure(state, worker, now_s, conclusive=True)  # or the rank would return to its group
    state.persist("note", {"about": "move", **move.body()})
    where = f" to node {to}" if to else ""
    state.log(
        f"migrating rank {rank} from worker {source}{where} ({reason}; requested by {by})",
        brief=f"migrating rank {rank}{where}: {plain_migration_reason(reason)}",
    )


def _cancel(state: JobState, rank: int, why: str, now_s: float) -> None:
    move = state.moves.by_rank.pop(rank)
    if move.is_manual:  # check again whether the rank is apart from its group
        state.node_groups.invalidate_split()
    state.persist("note", {"about": "move", **move.body(), "stage": "dropped", "why": why})
    state.log(f"rank {rank} will not be migrated: {why}", "warning")
    has_warmed_up = state.transparent and move.prepared == move.target
    if has_warmed_up and move.target is not None and not state.is_member(move.target):
        state.kill(move.target, f"it has run the script as rank {rank}, so it is no longer a spare")
        refill_later(state, now_s)


# ---- reports from sources and targets ------------------------------------------------------------


def source_ready(state: JobState, event: MigrationSourceReady) -> None:
    """Tell the target to prepare, now that the source is serving its state."""
    for move in state.moves.by_rank.values():
        if (move.source, move.target) == (
            event.worker,
            event.target,
        ) and move.stage is MigrationStage.LENDING:
            move.stage, move.address, move.prepared = MigrationStage.PREPARING, event.address, event.target
            move.waits = ""
            move.is_target_behind = False
            state.actions.append(
                Prepare(worker=event.target, rank=move.rank, source=move.source, address=event.address)
            )


def source_stopped(state: JobState, event: MigrationSourceStopped, now_s: float) -> None:
    """Announce the planned generation, which its targets wait for in transparent mode."""
    newest = state.newest
    if state.moves.pending and newest and newest.number == event.generation and event.worker in newest.donors:
        force_switch(state, f"{state.name(event.worker)} has entered generation {event.generation}", now_s)


def target_ready(state: JobState, event: MigrationTargetReady, now_s: float) -> None:
    """Record that the target has built the rank and copied its state, or found a step too short for the copy."""
    rank = state.moves.targets().get(event.worker)
    move = None if rank is None else state.moves.by_rank[rank]
    if move is None or move.stage not in (
        MigrationStage.PREPARING,
        MigrationStage.READY,
        MigrationStage.SWITCHING,
    ):
        return
    move.copied_bytes, move.copy_s, move.fits = event.bytes, event.seconds, event.fits
    if move.stage is not MigrationStage.PREPARING:  # the final copy had a different result than the first
        seen = {} if state.incident is None else state.incident.evidence
        for one in seen.get("moves", ()):
            if one["rank"] == rank:
                one.update(copied_bytes=event.bytes, copy_s=event.seconds, fits=event.fits)
        return
    move.is_target_behind = event.is_behind
    if event.is_behind:
        _report_wait(state, move, f"worker {event.worker} to catch up with the rank's data", is_blocked=False)
        return
    if event.failure:
        state.log(
            f"rank {move.rank} will read its data after the switch, while the ranks wait: {event.failure}",
            "warning",
        )
    move.stage, move.ready_s = MigrationStage.READY, now_s
    move.waits = ""
    how = "" if event.fits else "; the copy takes longer than a step, so the source will pause briefly for it"
    copied = "" if state.transparent else f" ({event.bytes / 1e6:.1f} MB in {event.seconds:.2f} s)"
    state.log(
        f"worker {event.worker} is ready to take over rank {move.rank}, {now_s - move.asked_s:.1f} s after the "
        f"request{copied}{how}",
        brief="",
    )


# ---- decisions -----------------------------------------------------------------------------------


def advance_migrations(state: JobState, now_s: float) -> None:
    """Find targets and switch to those that are ready. Call only while there is no lost member or failure
    report.
    """
    migrations = state.moves
    _evacuate_mirrors(state, now_s)
    if migrations.pending:
        if migrations.switch_until_s is not None and now_s >= migrations.switch_until_s:
            _switch_timed_out(state, now_s)
        return
    if not state.progress.setup_over or state.incident is not None:
        return
    if why := why_check_fails(state, SCRIPT):
        for rank in list(migrations.by_rank):
            _cancel(state, rank, f"protection is off: {why}", now_s)
        return
    for node, reason in migrations.draining.items():
        for rank in ranks_on(state, node):
            if rank not in migrations.by_rank:
                decision = migrations.drain_decisions.get(node)
                _begin_migration(state, rank, reason, DRAIN_PREFIX + node, node, now_s, decision=decision)
    for group in groups_to_reunite(state, now_s):
        if plan := plan_migration(
            state, group, (), {*state.node_health.impaired, *state.spare_pool.links.slow}, now_s
        ):
            count_attempt(state, group, now_s)
            _assign_targets(state, plan, f"the node group of rank {group[0]}", now_s)
    advanced: set[int] = set()
    # A rank that finds a target may take its node group along.
    while ranks := [rank for rank in migrations.by_rank if rank not in advanced]:
        advanced.update(ranks)
        for rank in ranks:
            _advance_migration(state, rank, migrations.by_rank[rank], now_s)
    ready = [move for move in migrations.by_rank.values() if move.stage is MigrationStage.READY]
    units = {move.unit for move in ready} - _incomplete_units(state)
    ready = [move for move in ready if move.unit in units]
    if ready:
        _switch(state, ready, now_s)


def _evacuate_mirrors(state: JobState, now_s: float) -> None:
    """Move all mirrors off the nodes that shut down, which may happen before their ranks have migrated."""
    migrations = state.moves
    for node in [node for node, due_s in migrations.evacuations_due_s.items() if now_s >= due_s]:
        del migrations.evacuations_due_s[node]
        migrations.evacuated.add(node)
        state.mirrors.review_all()


def _switch_timed_out(state: JobState, now_s: float) -> None:
    """Force the switch, except in transparent mode, where source and target would both run the segment."""
    migrations, newest = state.moves, state.newest
    assert newest is not None
    if not state.transparent:
        force_switch(
            state, f"the planned switch did not happen within {migrations.switch_timeout_s:.0f} s", now_s
        )
        return
    before, migrations.published_at_timeout = migrations.published_at_timeout, state.progress.published
    # The barrier of the switch publishes one step.
    if before is None or state.progress.published <= before + 1:
        migrations.switch_until_s = now_s + migrations.switch_timeout_s
        if before is None:
            state.log("the planned switch is waiting for the next optimizer.step()")
        return
    migrations.switch_until_s = None
    reason = "the planned switch is abandoned: training continues, but a source cannot store its snapshot"
    state.log(reason, "warning")
    for rank in newest.donors.values():
        state.kill(newest.ranks[rank], reason)  # the next generation returns the rank to its source


def migration_deadlines(state: JobState) -> list[float | None]:
    """Return when `advance_migrations` must run even if no event arrives."""
    migrations = state.moves
    return [migrations.switch_until_s if migrations.pending else None, *migrations.evacuations_due_s.values()]


def force_switch(state: JobState, why: str, now_s: float) -> None:
    """Force all members into the planned generation immediately, whichever step they are in."""
    state.moves.pending, state.moves.switch_until_s = False, None
    if state.incident is not None:  # until now it was waiting for a commit point
        state.incident.announced_s = now_s
    announce(state, why)


def restart_migrations(state: JobState, node: str) -> None:
    """Restart the migrations that involve a rejoined agent, which may have missed their commands."""
    workers = state.members.workers
    for move in state.moves.by_rank.values():
        ends = [workers[number].node for number in (move.source, move.target) if number is not None]
        if node in ends and move.stage in (MigrationStage.LENDING, MigrationStage.PREPARING):
            move.stage = MigrationStage.ASKED


def retire_donors(state: JobState) -> None:
    """Kill the migration sources once training has resumed in the newest generation."""
    assert state.newest is not None
    for donor, rank in state.newest.donors.items():
        if donor in state.moves.retired:
            continue
        target = state.newest.ranks[rank]
        worker = state.members.workers[target]
        state.moves.retired.add(donor)
        state.invalidate_members()
        state.persist("note", {"about": "retired", "worker": donor, "rank": rank, "target": target})
        state.kill(donor, f"rank {rank} has migrated to worker {target} on {worker.node}")
        move = state.moves.by_rank.pop(rank, None)
        if move is not None:
            state.persist("note", {"about": "move", **move.body(), "stage": "done"})
    for node in state.moves.draining:
        if state.newest.donors and not ranks_on(state, node):
            state.log(f"node {node} is drained: it no longer runs any ranks")


def _advance_migration(state: JobState, rank: int, move: Migration, now_s: float) -> None:
    """Advance one migration."""
    assert state.newest is not None
    if state.newest.ranks[rank] == move.target:
        del state.moves.by_rank[rank]  # a recovery has already given it the rank
        state.persist("note", {"about": "move", **move.body(), "stage": "done"})
        return
    if state.newest.ranks[rank] != move.source:
        _cancel(state, rank, f"worker {move.source} no longer runs it", now_s)
        return
    if move.serving_generation != state.newest.number:
        move.stage = MigrationStage.ASKED  # a source stops serving when it enters another generation
    if move.asked_s == UNDATED:  # restored from the ledger: it is timed from its new start
        move.asked_s = now_s
    target = None if move.target is None else state.members.workers[move.target]
    outage = state.outage if state.outage and not state.outage.has_timed_out else None
    if target is not None and not _usable(state, target):
        if outage is None or target.number not in outage.workers:
            move.tries += 1
        move.target, move.stage, target = None, MigrationStage.ASKED, None
        if move.tries >= MAX_LOST_TARGETS:
            _cancel(state, rank, f"{MAX_LOST_TARGETS} targets in a row were lost while preparing", now_s)
            return
    if target is None and outage is not None and now_s < outage.retry_at_s:
        move.waits = outage.awaited
        return
    if target is None and (group := group_of(state, rank)):
        _find_group_targets(state, move, group, now_s)
    if move.target is None and move.by == NODE_GROUP:
        _cancel(state, rank, "its node group is no longer moving to another node", now_s)
    elif move.target is None:
        _find_target(state, move, now_s)
    if move.target is None:
        return
    target = state.members.workers[move.target]
    reclaim_slot(state, target.node, target.slot, f"its slot is needed for rank {rank}")
    occupied = (target.node, target.slot) in state.fill.by_slot
    if move.stage is MigrationStage.ASKED and target.stage is WorkerStage.IDLE and not occupied:
        move.stage, move.target_s, move.waits = MigrationStage.LENDING, now_s, ""
        move.serving_generation = state.newest.number
        state.log(
            f"rank {rank}: preparing worker {target.number} on {target.node} to take over from worker "
            f"{move.source}",
            brief="",
        )
        state.actions.append(ServeMigration(worker=move.source, target=target.number))
    if move.stage is MigrationStage.LENDING and state.transparent:
        _report_missing_snapshot(state, move)
    # The source may hold the only copy of its state, which must leave before its node does.
    is_leaving = state.members.workers[move.source].node in state.moves.leaving
    if move.stage is MigrationStage.PREPARING and move.is_target_behind and is_leaving:
        state.log(f"rank {rank} switches before its target has caught up, because its node is shutting down")
        target_ready(state, MigrationTargetReady(worker=target.number, rank=rank), now_s)


def _report_missing_snapshot(state: JobState, move: Migration) -> None:
    """Report once that the source has no snapshot. The target needs one for its warm-up."""
    reason = state.protection.self_checks.get(move.source, {}).get(RECORD_CHECK)
    if reason is not None and not move.waits:
        _report_wait(state, move, f"a snapshot of the rank ({reason.rstrip('.')})", is_blocked=True)


def _report_wait(state: JobState, move: Migration, waits: str, *, is_blocked: bool) -> None:
    """Record what the migration waits for, and log it if that has changed."""
    if waits != move.waits:
        move.waits = waits
        state.log(f"rank {move.rank}: migration is waiting for {waits}", "warning" if is_blocked else "info")


def _usable(state: JobState, target: Worker) -> bool:
    return (
        target.stage in (WorkerStage.STARTING, WorkerStage.IDLE) and target.node not in state.moves.draining
    )


def _find_group_targets(state: JobState, move: Migration, group: tuple[int, ...], now_s: float) -> None:
    """Give the migration a target on a node that has room for its whole node group, if there is one."""
    moves = (state.moves.by_rank[rank] for rank in group if rank in state.moves.by_rank)
    leaving = [
        other.rank
        for other in moves
        if other.by != NODE_GROUP
        and (other.target is None or not _usable(state, state.members.workers[other.target]))
    ]
    plan = plan_migration(state, group, leaving, _nodes_to_avoid(state, move), now_s)
    if move.by == NODE_GROUP:  # only `groups_to_reunite` repeats a canceled migration, and not forever
        plan = {rank: slot for rank, slot in plan.items() if rank in state.moves.by_rank}
    _assign_targets(state, plan, move.unit, now_s)


def _assign_targets(state: JobState, plan: Mapping[int, OpenSlot], unit: str, now_s: float) -> None:
    """Migrate the ranks to these slots, except those that have a target."""
    for rank, slot in sorted(plan.items()):
        if rank not in state.moves.by_rank:
            _begin_migration(state, rank, f"it joins the others on {slot.node}", NODE_GROUP, unit, now_s)
        move = state.moves.by_rank[rank]
        if move.target is None:
            move.target = slot.spare
        if move.target is None:
            move.target = state.start_worker(slot.node, slot.slot, f"to take over rank {rank}")
            move.waits = f"worker {move.target} to start"


def _find_target(state: JobState, move: Migration, now_s: float) -> None:
    """Choose the best unclaimed spare, or start a worker on a free slot, or log what is missing."""
    claimed, avoided = state.claimed_spares(), _nodes_to_avoid(state, move)
    on_probation = state.spare_pool.probations.current
    # Exchanging one slow or hot GPU for another would never end.
    unfit = on_probation if _is_for_symptom(state, move) else {}

    def allowed(node: str, slot: int) -> bool:
        return move.to in ("", node) and node not in avoided and (node, slot) not in unfit

    candidates: Sequence[Worker] = [
        spare for spare in state.spares() if spare.number not in claimed and allowed(spare.node, spare.slot)
    ]
    if state.config.replace_unit == "node":
        candidates = _spares_for_unit(state, move, candidates)
    if candidates:
        trusted = [spare for spare in candidates if (spare.node, spare.slot) not in on_probation]
        move.target = target_for(state, move.rank, trusted or candidates).number
        return
    needed = sum(one.target is None and one.to == move.to for one in state.moves.by_rank.values())
    leaving = reclaim(state, needed, f"its spare is needed for rank {move.rank}", move.to)
    starting = [w for w in state.members.starting() if w.number not in claimed and allowed(w.node, w.slot)]
    slots = [slot for slot in state.free_slots() if allowed(*slot)]
    slots.sort(key=lambda slot: (slot in on_probation, slot in state.fill.by_slot))  # also avoid evictions
    if leaving:
        pass  # its spare becomes a candidate after the eviction
    elif starting:
        move.target = starting[0].number
    elif slots:
        move.target = state.start_worker(*slots[0], f"to take over rank {move.rank}")
    waits = "a spare" + (f" on {move.to}" if move.to else "")
    if leaving:
        waits = describe_evictions(leaving)
    elif move.target is None and (
        machine := request_machine(state, f"there is no migration target for rank {move.rank}", now_s)
    ):
        waits = machine
    elif move.target is not None:
        waits = f"worker {move.target} to start"
    _report_wait(state, move, waits, is_blocked=move.target is None)


def _nodes_to_avoid(state: JobState, move: Migration) -> set[str]:
    """Return the nodes with a bad link or failing storage that the migration can do without.

    Training continues meanwhile, so starting a worker on a healthy node beats a hot spare on one of these.
    """
    if not move.to and state.outage is not None and not state.outage.nodes.issuperset(vacancies(state)):
        return set(state.outage.nodes)
    if move.to or not state.node_health.impaired:
        return set()
    whole = state.config.replace_unit == "node"
    together = [one for one in state.moves.by_rank.values() if one.unit == move.unit] if whole else [move]
    taken = [state.members.workers[one.target].node for one in together if one.target is not None]
    best = sorted(map(state.impairment, (*taken, *vacancies(state))))[: len(together)]
    return {node for node in state.node_health.impaired if best and state.impairment(node) > best[-1]}


def _spares_for_unit(state: JobState, move: Migration, spares: Sequence[Worker]) -> Sequence[Worker]:
    """Return the spares on nodes that already host, or have room for, the whole unit. Fall back to all
    spares.
    """
    unit_migrations = [one for one in state.moves.by_rank.values() if one.unit == move.unit]
    begun = {state.members.workers[one.target].node for one in unit_migrations if one.target is not None}
    missing = sum(one.target is None for one in unit_migrations)
    room = Counter(spare.node for spare in spares)
    chosen = begun or {node for node, count in room.items() if count >= missing}
    return [spare for spare in spares if spare.node in chosen] or spares


def _incomplete_units(state: JobState) -> set[str]:
    """Return the units with a migration still preparing or, when whole nodes move, still lacking a target."""
    whole = state.config.replace_unit == "node"
    return {
        move.unit
        for move in state.moves.by_rank.values()
        if move.stage is not MigrationStage.READY and (whole or move.target is not None)
    }


def _switch_timeout_s(state: JobState) -> float:
    config = state.config
    if not config.scale_switch_timeout:
        return config.switch_timeout_s
    workload = Workload(
        step_s=state.moves.step_timer.step_s, state_bytes=state.protection.replicas.largest_bytes()
    )
    return replace(RULES["switch"], minimum_s=config.switch_timeout_s).timeout_s(workload)


def _switch(state: JobState, ready: Sequence[Migration], now_s: float) -> None:
    """Persist the planned generation and announce it ahead of the switch."""
    newest = state.newest
    assert newest is not None
    targets = {move.rank: move.target for move in ready if move.target is not None}
    generation = planned_generation(newest, targets)
    reason = "; ".join(
        f"rank {move.rank} migrates from worker {move.source} to worker {move.target} ({move.reason})"
        for move in ready
    )
    incident = state.open_incident("migration", reason, now_s, None, None)
    incident.evidence["moves"] = [move.body() for move in ready]
    for move in ready:
        move.stage = MigrationStage.SWITCHING
    state.moves.pending, state.moves.published_at_timeout = True, None
    state.moves.switch_timeout_s = _switch_timeout_s(state)
    state.moves.switch_until_s = now_s + state.moves.switch_timeout_s
    start_generation(state, generation, reason, now_s)
