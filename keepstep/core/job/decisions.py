"""The controller's top-level decisions, based on `JobState` and the current time.

`advance` runs after every event. In order of priority it handles shutdown, startup, vacant ranks, failure
reports and spares.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from keepstep.core.causes import EndCause
from keepstep.core.failure_reports import GROUP_SETUP_FAILED, LOOP, SCRIPT
from keepstep.core.job.broadcast import broadcast_changes, broadcast_due_s, start_generation
from keepstep.core.job.checkpoint_rules import advance_checkpoints, checkpoint_deadlines
from keepstep.core.job.checkpointing.last_save import give_up, save_first
from keepstep.core.job.checkpointing.memory_save import can_save_from_memory
from keepstep.core.job.ending.shutdown import advance_finish, advance_shutdown, all_exited_cleanly
from keepstep.core.job.failed_recovery import fall_back, restart, restart_after_saving, roll_back_if_saved
from keepstep.core.job.failures.node_failure import may_explain_report
from keepstep.core.job.failures.peer_faults import count_repeated_failures
from keepstep.core.job.failures.policy_fallback import reuse_quarantined_slots
from keepstep.core.job.launch.fallback import has_progress, train_unprotected
from keepstep.core.job.launch.sizes import smaller_size
from keepstep.core.job.missing_nodes import blame_missing_nodes
from keepstep.core.job.observe_mode import observe
from keepstep.core.job.protection.copies import rebuilds_without_survivor
from keepstep.core.job.protection.first_commit import advance_first_commit
from keepstep.core.job.protection.mirrors import update_mirrors
from keepstep.core.job.protection.placement import choose_replacements, colocated_members
from keepstep.core.job.protection.protection_status import publish_protection, reported_protection
from keepstep.core.job.protection.required_protection import why_required_protection_fails
from keepstep.core.job.protection.restart_budget import (
    count_worker_start,
    may_restart_all,
    may_start_worker,
    renew_budget,
)
from keepstep.core.job.protection.self_checks import (
    count_lost_steps,
    why_check_fails,
    why_not_recovered,
    why_unrecoverable,
)
from keepstep.core.job.protection.verification import advance_drills, drill_deadlines
from keepstep.core.job.resizing import advance_resize, resize_deadlines, shrink_if_due
from keepstep.core.job.restarts_in_place import is_warming_up, successors_in_place
from keepstep.core.job.retries.escalation import (
    abandon_restore,
    count_failed_generation,
    count_own_error,
    may_reconnect,
    restart_in_place,
)
from keepstep.core.job.retries.exceptions import advance_retries
from keepstep.core.job.retries.nan import why_nan_retry_is_unavailable
from keepstep.core.job.retries.rehearsal import advance_rehearsal, rehearsal_deadline_s
from keepstep.core.job.retries.storage import (
    close_outage_if_over,
    outage_deadline_s,
    pause_for_storage,
    try_other_nodes,
    why_outage_is_fatal,
)
from keepstep.core.job.scheduling.backfill import advance_backfill, describe_evictions, reclaim, reclaim_slot
from keepstep.core.job.scheduling.exclusions import last_resort_due_s, use_last_resorts
from keepstep.core.job.scheduling.migration import advance_migrations, migration_deadlines
from keepstep.core.job.scheduling.node_groups import placement_deadlines, reserve_workers
from keepstep.core.job.scheduling.preemption import preemption_deadlines, request_machine
from keepstep.core.job.scheduling.spare_checks import advance_checks, check_deadlines
from keepstep.core.job.startup import advance_startup
from keepstep.core.job.suspicions.early_warm_ups import hand_over, make_room_for, prepared_spares
from keepstep.core.job.suspicions.timeouts import rereading_deadline_s, restore_deadline_s
from keepstep.core.job.waiting import refill_later, wait_for, waiting_deadlines
from keepstep.core.ranks import changed_ranks
from keepstep.core.state.checkpoints import LastSave
from keepstep.core.state.generations import replacement_generation, vacant_ranks
from keepstep.core.state.incident import WARM_UP
from keepstep.core.state.incident_text import plain_reason
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.membership import WorkerStage
from keepstep.core.text import counted
from keepstep.core.types import Generation
from keepstep.exit_codes import EXIT_TEMPFAIL, EXIT_UNPROTECTED, EXIT_USAGE

MAX_LISTED_NODES = 3
MAX_LISTED_RANKS = 16
# Choosing workers looks at every vacant rank. With many, that is done at intervals, not as each worker reports.
MANY_VACANT_RANKS = 64
VACANCY_CHECK_S = 0.1


def advance(state: JobState, now_s: float) -> None:
    """Queue all actions that are due. Calling it again with the same state and time adds nothing."""
    if state.lifecycle.over is not None:
        return
    if reason := why_nan_retry_is_unavailable(state):
        state.end(EXIT_USAGE, reason, now_s, by="usage")
        return
    close_outage_if_over(state)
    use_last_resorts(state, now_s)
    advance_retries(state, now_s)
    advance_rehearsal(state, now_s)
    advance_checkpoints(state, now_s)
    if state.phase is not JobPhase.OVER:
        roll_back_if_saved(state, now_s)
    if state.phase is not JobPhase.OVER:
        _advance(state, now_s)
        advance_checkpoints(state, now_s)  # for a generation that has just started or ended
        advance_retries(state, now_s)  # for workers that have waited for a save
        advance_resize(state, now_s)
        advance_first_commit(state, now_s)
    broadcast_changes(state, now_s)
    if reason := why_required_protection_fails(state, now_s):
        give_up(state, EXIT_UNPROTECTED, reason, now_s, by="usage")
    publish_protection(state)


def _advance(state: JobState, now_s: float) -> None:
    phase = state.phase
    if phase.is_exiting:
        advance_shutdown(state, now_s)
        if state.phase is JobPhase.STARTING:  # it restarts instead
            advance_startup(state, now_s)
    elif phase is JobPhase.FINISHING or all_exited_cleanly(state):
        advance_finish(state, now_s)
        if state.phase is JobPhase.STARTING:  # see `early_exit`
            advance_startup(state, now_s)
    elif state.checkpoints.last is not None:
        pass  # nothing is recovered or started during the job's last save
    elif state.suspicions.has_interrupted:
        pass  # a new generation would let the ranks train again before the suspects are judged
    elif state.config.observe and phase is JobPhase.RUNNING:
        if state.recovery.failure_report is not None or state.gone():
            observe(state, now_s, held=may_explain_report(state, now_s))
        else:
            advance_checks(state, now_s)
            _refill(state, now_s)
    elif phase is JobPhase.STARTING:
        if not pause_for_storage(state, now_s):
            advance_startup(state, now_s)
    elif gone := state.gone():
        if state.recovery.gather_until_s is None or now_s >= state.recovery.gather_until_s:
            _replace(state, gone, now_s)
    elif state.recovery.failure_report is not None:
        if now_s >= state.recovery.failure_report.until_s and not may_explain_report(state, now_s):
            _handle_failure_report(state, now_s)
    else:
        advance_checks(state, now_s)
        advance_migrations(state, now_s)
        _refill(state, now_s)
        advance_drills(state, now_s)
        advance_backfill(state)


def next_deadline_s(state: JobState, now_s: float) -> float | None:
    """Return when `advance` must run if no event arrives first, or None if there is no deadline."""
    deadlines: list[float | None]
    phase = state.phase
    if phase is JobPhase.OVER:
        return None
    if phase.is_exiting:
        deadlines = [
            end.until_s for end in (state.lifecycle.stopping, state.lifecycle.ending) if end is not None
        ]
    elif phase is JobPhase.FINISHING or all_exited_cleanly(state):
        deadlines = [state.finish.status_until_s, state.finish.release_at_s]
    elif state.checkpoints.last is not None or state.suspicions.has_interrupted:
        deadlines = []
    elif state.config.observe and phase is JobPhase.RUNNING:
        deadlines = [state.recovery.gather_until_s]
        if state.recovery.failure_report is not None:
            deadlines.append(
                None if may_explain_report(state, now_s) else state.recovery.failure_report.until_s
            )
        elif not state.gone():
            deadlines += _spare_deadlines(state)
    elif phase in (JobPhase.NEW, JobPhase.STARTING):
        deadlines = [
            state.members.launch.idle_until_s,
            *waiting_deadlines(state),
            *placement_deadlines(state, now_s),
        ]
    elif state.gone():
        deadlines = [state.recovery.gather_until_s]
        if state.recovery.gather_until_s is None:
            deadlines = [
                *waiting_deadlines(state),
                *placement_deadlines(state, now_s),
                state.recovery.failure_report.until_s if state.recovery.failure_report else None,
                state.recovery.in_place_until_s if state.recovery.in_place_until_s > now_s else None,
            ]
    elif state.recovery.failure_report is not None:
        deadlines = [None if may_explain_report(state, now_s) else state.recovery.failure_report.until_s]
    else:
        deadlines = [*_spare_deadlines(state), *migration_deadlines(state), *drill_deadlines(state, now_s)]
    deadlines += [*preemption_deadlines(state, now_s), state.protection.required_by_s]
    deadlines += [
        state.protection.commit_expected_s,
        rehearsal_deadline_s(state),
        rereading_deadline_s(state),
    ]
    deadlines += [*checkpoint_deadlines(state), state.exception_retries.decide_s, restore_deadline_s(state)]
    deadlines += [*resize_deadlines(state, now_s), outage_deadline_s(state, now_s), last_resort_due_s(state)]
    due = [mark for mark in (*deadlines, state.suspicions.due_s, broadcast_due_s(state)) if mark is not None]
    return max(now_s, min(due)) if due else None


def _spare_deadlines(state: JobState) -> list[float | None]:
    """Return the deadlines for replenishing and testing spares."""
    pool = state.spare_pool
    refills_s = [pool.refill_at_s, pool.paused_until_s] if state.incident is None else []
    return [*refills_s, *check_deadlines(state)]


# ---- vacant ranks -------------------------------------------------------------------------------


def _replace(state: JobState, gone: Sequence[int], now_s: float) -> None:
    newest = state.newest
    assert newest is not None
    state.recovery.gather_until_s = None
    exited = [number for number in gone if state.members.workers[number].status == 0]
    if left := [number for number in exited if not is_warming_up(state, number)]:
        _handle_early_exits(state, left, gone, now_s)
        return
    state.recovery.dismiss_report()  # the death explains it
    count_repeated_failures(state, now_s)
    if state.node_health.absent and not _has_survivor(state):
        return  # after a power cut the other nodes return without their ranks too, and nothing can be replaced
    if not state.progress.setup_over:
        reason = state.incident.reason if state.incident else "a worker was lost"
        _restart_setup(state, reason, now_s)
        return
    if why := why_unrecoverable(state, gone) or state.recovery.unrestorable:
        fall_back(state, why, now_s)
        return
    if (
        len(gone) == len(state.member_ranks)
        and not state.moves.targets()
        and not _can_rebuild_all(state, now_s)
    ):
        # No worker is left to give a replacement the state or the results of the setup collectives.
        assert state.incident is not None
        state.incident.steps_lost = max(state.incident.steps_lost, state.progress.published)
        # A controller that finds no rank alive was started to resume the job, which is no crash loop.
        relaunched = state.progress.published_before is not None and state.config.checkpoints is not None
        last = LastSave(
            exit_code=state.recovery.last_exit_code or 1,
            reason=f"{state.incident.reason}: no live copy is left",
            rolls_back=bool(may_restart_all(state, now_s) or smaller_size(state)),
        )
        if relaunched or not (can_save_from_memory(state) and save_first(state, last, now_s)):
            restart(state, "rollback", last.reason, now_s, counted=not relaunched)
        return
    failed = [number for number in gone if number not in state.recovery.in_place]
    colocated = colocated_members(state, failed) if state.config.replace_unit == "node" else []
    gone = [*gone, *colocated]
    vacant = vacant_ranks(newest, gone, state.moves.retired)
    if vacant and (why := why_outage_is_fatal(state)):
        # A rollback would need the same files.
        give_up(state, EXIT_TEMPFAIL, why_not_recovered(state, why), now_s, cause=EndCause.STORAGE_FAILED)
        return
    if vacant and pause_for_storage(state, now_s):
        return
    try_other_nodes(state, vacant)
    chosen = _choose_workers(state, vacant, now_s)
    if chosen is None:
        if len(vacant) > MANY_VACANT_RANKS and state.phase is JobPhase.RUNNING:
            state.recovery.gather_until_s = now_s + VACANCY_CHECK_S
        return
    hand_over(state, dict(zip(vacant, chosen, strict=True)))
    generation = replacement_generation(newest, gone, chosen, tuple(state.moves.retired))
    if state.transparent and vacant and state.incident is not None:
        state.incident.evidence[WARM_UP] = True
    brief = _describe_takeover(state, newest, generation)
    start_generation(state, generation, _explain(state, newest, generation), now_s, brief=brief)
    for number in colocated:
        state.kill(number, f"all ranks of {state.members.workers[number].node} were moved together")
    if state.transparent and vacant:
        state.log(
            f"warming up for {_name_ranks(vacant)}, by running the script's setup; the other ranks wait",
            brief="",
        )


def _has_survivor(state: JobState) -> bool:
    """Return whether a member is alive on a node that has rejoined this controller."""
    workers = state.members.workers
    return any(
        workers[n].active and workers[n].node not in state.node_health.absent for n in state.member_ranks
    )


def _can_rebuild_all(state: JobState, now_s: float) -> bool:
    """Return whether every rank can be rebuilt from its mirror, within the restart budget."""
    update_mirrors(state, now_s)  # some may have been lost with the ranks
    renew_budget(state, now_s)
    return rebuilds_without_survivor(state)


def _choose_workers(state: JobState, vacant: Sequence[int], now_s: float) -> list[int] | None:
    """Return an idle worker for each vacant rank, or else None after arranging for more."""
    in_place = successors_in_place(state, vacant, now_s) if state.recovery.in_place else {}
    reserved = {worker.number for worker in in_place.values()}
    reserved.update(warm_up.spare for warm_up in state.early_warm_ups.by_rank.values())
    prepared = prepared_spares(state, vacant)
    others = [rank for rank in vacant if rank not in in_place and rank not in prepared]
    grouped = reserve_workers(state, others, reserved, now_s)
    reserved.update(worker.number for worker in grouped.values())
    others = [rank for rank in others if rank not in grouped]
    spares = [one for one in state.spares() if one.number not in reserved] if reserved else state.spares()
    if len(spares) < len(others):
        _acquire_workers(state, others, len(others) - len(spares), now_s, reserved)
        return None
    if starting := [rank for rank, worker in in_place.items() if worker.stage is not WorkerStage.IDLE]:
        wait_for(state, f"{_name_ranks(starting)} to restart in place", now_s, times_out=True)
        return None
    for rank, worker in grouped.items():
        if worker.stage is not WorkerStage.IDLE or (worker.node, worker.slot) in state.fill.by_slot:
            what = f"rank {rank} to restart on slot {worker.slot} of {worker.node}, which keeps its node group whole"
            wait_for(state, what, now_s, times_out=True)
            return None
    trusted = [spare for spare in spares if not state.node_groups.avoids((spare.node, spare.slot), now_s)]
    chosen = iter(choose_replacements(state, others, trusted if len(trusted) >= len(others) else spares))
    placed = prepared | in_place | grouped
    return [placed[rank].number if rank in placed else next(chosen) for rank in vacant]


def _name_ranks(ranks: Sequence[int]) -> str:
    return ("rank " if len(ranks) == 1 else "ranks ") + _list_numbers(ranks)


def _list_numbers(numbers: Sequence[int]) -> str:
    more = f" and {len(numbers) - MAX_LISTED_RANKS} more" if len(numbers) > MAX_LISTED_RANKS else ""
    return ", ".join(map(str, numbers[:MAX_LISTED_RANKS])) + more


def _give_up_without_spare(state: JobState, why: str, now_s: float) -> None:
    """Like `fall_back`, but with checkpoints the survivors save the last step and the job ends."""
    if state.config.checkpoints is None or state.incident is None:
        fall_back(state, why, now_s)
    else:
        give_up(state, state.recovery.last_exit_code or 1, f"{state.incident.reason}; {why}", now_s)


def _restart_setup(state: JobState, reason: str, now_s: float) -> None:
    """Restart a job that has no protected step to continue from."""
    count_lost_steps(state)
    if why_check_fails(state, LOOP):
        restart(state, "rollback", f"{reason}, while training unprotected", now_s)
    elif state.protection.no_commit_reason:
        why = reported_protection(state).reason
        restart(state, "restarted_in_setup", f"{reason}; protection is off ({why})", now_s)
    else:
        reason = f"{reason}, before step {state.setup_steps} was published"
        restart(state, "restarted_in_setup", reason, now_s)


def _explain(state: JobState, before: Generation, after: Generation) -> str:
    why = {victim.rank: victim.reason for victim in state.incident.victims} if state.incident else {}
    parts = []
    changed = changed_ranks(before.ranks, after.ranks)
    # Every worker receives this text, so it names only some ranks, and preferably those that failed.
    for rank in sorted(sorted(changed, key=lambda rank: rank not in why)[:MAX_LISTED_RANKS]):
        old, new = before.ranks[rank], after.ranks[rank]
        living = state.members.workers[old].active
        fate = (
            "moves with its node" if living else "restarts" if old in state.recovery.in_place else "is gone"
        )
        default = f"rank {rank}: worker {old} {fate}"
        parts.append(f"{why.get(rank, default)}; worker {new} takes over")
    if len(changed) > len(parts):
        parts.append(f"{len(changed)} ranks get new workers in all")
    return "; ".join(parts) or "a migration source was lost; the ranks keep their workers"


def _describe_takeover(state: JobState, before: Generation, after: Generation) -> str:
    """Say on the console which ranks go to spares. Those that restart in place have had their own line."""
    changed = changed_ranks(before.ranks, after.ranks)
    ranks = [rank for rank in changed if before.ranks[rank] not in state.recovery.in_place]
    if not ranks:
        return ""
    text = f"{'spares take' if ranks[1:] else 'a spare takes'} over {_name_ranks(ranks)}"
    nodes = {state.members.workers[after.ranks[rank]].node for rank in ranks}
    if len(state.members.slots) > 1:
        text += f" on {counted(len(nodes), 'node') if len(nodes) > 1 else nodes.pop()}"
    return f"{text}; the other ranks wait while the script's setup runs" if state.transparent else text


def _handle_early_exits(state: JobState, left: Sequence[int], gone: Sequence[int], now_s: float) -> None:
    """Handle workers that exited with status 0. The script chose to stop, so they are not replaced."""
    names = ", ".join(state.name(number) for number in left)
    others_failed = (
        state.recovery.failure_report is not None and now_s >= state.recovery.failure_report.until_s
    )
    if state.transparent and len(gone) > len(left) and state.incident is not None:
        state.end(state.recovery.last_exit_code, f"{state.incident.reason}, after {names} had ended", now_s)
    elif others_failed or len(gone) > len(left):
        first = min(left, key=lambda number: state.members.workers[number].step)
        reason = (
            f"rank {state.rank_of(first)} left the loop at step {state.members.workers[first].step}, "
            f"but other ranks continued ({names} exited early with status 0)"
        )
        state.end(1, reason, now_s)


def _acquire_workers(
    state: JobState, vacant: Sequence[int], missing: int, now_s: float, reserved: Collection[int]
) -> None:
    """Obtain workers when there are too few idle spares: evict backfill jobs, use free slots, or wait."""
    ranks = _name_ranks(vacant)
    leaving = reclaim(state, missing, f"its spare is needed for {ranks}")
    missing -= len(leaving)
    if not missing:
        wait_for(state, f"{describe_evictions(leaving)}, for {ranks}", now_s, times_out=True)
        return
    wanted = missing - sum(worker.number not in reserved for worker in state.members.starting())
    if wanted > 0:
        make_room_for(state, vacant)
    reuse_quarantined_slots(state, wanted, f"for {ranks}")
    restarts, limit = state.restarts, state.config.max_restarts
    renew_budget(state, now_s)
    free = state.free_slots()
    if state.fill.by_slot:
        free = sorted(free, key=state.fill.by_slot.__contains__)  # avoid evictions
    for node, slot in state.healthiest_first(free, now_s)[: max(0, wanted)]:
        if not may_start_worker(state):
            break
        if state.restarts.start_failures >= state.config.start_failure_limit:
            break
        count_worker_start(state, now_s)
        reclaim_slot(state, node, slot, f"its slot is needed for {ranks}")
        state.start_worker(node, slot, f"no spare for {ranks} (restart {restarts.counted} of {limit})")
    starting = [worker.number for worker in state.members.starting() if worker.number not in reserved]
    may_give_up = state.transparent and not smaller_size(state)
    if len(starting) >= missing:
        what = f"worker {_list_numbers(starting)} to start, for {ranks}"
    elif shrink_if_due(state, ranks, now_s):
        return
    elif may_give_up and state.restarts.start_failures >= state.config.start_failure_limit:
        _give_up_without_spare(
            state, f"the last {state.restarts.start_failures} workers died while starting", now_s
        )
        return
    elif may_give_up and not state.config.spares and not may_start_worker(state):
        _give_up_without_spare(
            state, f"there is no spare, and the restart limit is reached (max restarts {limit})", now_s
        )
        return
    elif not may_start_worker(state):
        what = f"a spare for {ranks}: the restart limit is reached (max restarts {limit})"
    elif state.restarts.start_failures >= state.config.start_failure_limit:
        what = f"a spare for {ranks}: the last {state.restarts.start_failures} workers died while starting"
    elif machine := request_machine(state, f"there is neither a spare nor a free slot for {ranks}", now_s):
        what = f"{machine}, for {ranks}"
    else:
        what = f"a free slot for {ranks} ({state.config.add_node_advice})"
    wait_for(state, what, now_s, times_out=True)


# ---- failure reports and spares ------------------------------------------------------------------


def _handle_failure_report(state: JobState, now_s: float) -> None:
    """Handle a failure report that no death explains: reconnect the same workers, or escalate."""
    failure_report, newest = state.recovery.failure_report, state.newest
    assert failure_report is not None and newest is not None
    reason = (
        f"{state.name(failure_report.worker)} reports: {failure_report.reason}; no worker is known to have "
        f"died{_describe_unreachable(state)}"
    )
    state.open_incident("complaint", reason, now_s, failure_report.failed_s, None)
    count_failed_generation(state, now_s)
    is_own_failure = GROUP_SETUP_FAILED in failure_report.reason and not state.node_health.suspected
    if is_own_failure and not has_progress(state) and not may_restart_all(state, now_s):
        train_unprotected(state, failure_report.reason, now_s)
    elif not state.progress.setup_over:
        _restart_setup(state, reason, now_s)
    elif why := why_check_fails(state, SCRIPT):
        blame_missing_nodes(state, now_s)
        fall_back(state, why, now_s)
    elif count_own_error(state, failure_report):
        if not abandon_restore(state, failure_report, now_s):
            restart_after_saving(state, reason, "the same error has ended two generations", now_s)
    elif may_reconnect(state):
        generation = replacement_generation(newest, (), (), tuple(state.moves.retired))
        reason = f"{reason}; reconnecting the same workers"
        start_generation(state, generation, reason, now_s, brief=plain_reason(reason))
    elif not restart_in_place(state, failure_report.worker, now_s):
        why = f"{state.failed_generations.count - 1} consecutive generations failed to resume training"
        restart_after_saving(state, reason, why, now_s)


def _describe_unreachable(state: JobState) -> str:
    """Describe the nodes on which a death would go unnoticed, because their agents are unreachable."""
    nodes = [node.name for node in state.suspects() if state.has_members(node.name)]
    more = "" if len(nodes) <= MAX_LISTED_NODES else f" and {len(nodes) - MAX_LISTED_NODES} more"
    return f", but the agent of {', '.join(nodes[:MAX_LISTED_NODES])}{more} is unreachable" if nodes else ""


def _refill(state: JobState, now_s: float) -> None:
    """Start spares up to the configured number, once training has resumed."""
    config = state.config
    pool = state.spare_pool
    if state.incident is not None:
        return
    starts_fail = state.restarts.start_failures >= config.start_failure_limit
    if not starts_fail and pool.forget_pauses():
        refill_later(state, now_s)
    is_retry = pool.take_due_retry(now_s)
    if not pool.take_due_refill(now_s) and not is_retry:
        return
    _stop_drained_spares(state)
    if config.transparent and not state.members.launch.mode and not state.progress.setup_over:
        return  # whether they need the sandbox is not known yet; see `modes.mode_chosen`
    if state.transparent and state.checkpoints.loading:
        return  # only the checkpoint tells which files a spare must not see; see `resuming.checkpoint_restored`
    if starts_fail and not is_retry:
        if pool.paused_until_s is None:
            pool.pause(now_s)
            failures = f"the last {state.restarts.start_failures} spares died while starting"
            state.log(f"{failures}: trying again in {pool.pause_s:.0f} s", "warning")
        return
    missing = config.world_size + config.spares - state.members.active_count()
    for node, slot in state.healthiest_first(state.free_slots(), now_s)[: max(0, missing)]:
        state.start_worker(node, slot, f"new spare on slot {slot} of {node}")
        state.early_warm_ups.worker_started()


def _stop_drained_spares(state: JobState) -> None:
    """Kill the spares on drained nodes. They can take no rank, and would keep new ones from being started."""
    for node in state.moves.draining:
        for worker in state.members.of_node(node):
            if worker.stage in (WorkerStage.STARTING, WorkerStage.IDLE):
                state.kill(worker.number, f"its node {node} is drained")
