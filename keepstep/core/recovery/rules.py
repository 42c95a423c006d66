"""The controller's top-level decisions, based on `JobState` and the current time.

`pursue` runs after every event. In order of priority it handles shutdown, startup, vacant ranks, failure
reports and spares.
"""

from __future__ import annotations

from collections.abc import Sequence

from keepstep.core.detection.node_failure import explains_complaint, watch_marks
from keepstep.core.job.broadcast import start_generation, tell_changes
from keepstep.core.job.observe_mode import observe
from keepstep.core.job.shutdown import everybody_left, pursue_end, pursue_finish
from keepstep.core.job.startup import gather_world, restart_world
from keepstep.core.policy.fallback import use_barred_slots
from keepstep.core.recovery.protection import (
    LOOP,
    SCRIPT,
    count_lost_steps,
    end_unprotected,
    failed_check,
    never_protected,
    unprotected,
)
from keepstep.core.recovery.protection_status import publish_protection
from keepstep.core.recovery.restart_budget import count_worker_start, may_start_worker, renew_budget
from keepstep.core.recovery.waiting import wait_for, waiting_marks
from keepstep.core.scheduling.backfill import pursue_fill, reclaim, reclaim_slot, say_leaving
from keepstep.core.scheduling.migration import move_marks, pursue_moves
from keepstep.core.scheduling.placement import heirs, moved_along, store_node
from keepstep.core.scheduling.preemption import borrow, borrow_marks
from keepstep.core.scheduling.spare_checks import check_marks, pursue_checks
from keepstep.core.state.generations import changed_ranks, succeeding_generation, vacant_ranks
from keepstep.core.state.job_state import JobState
from keepstep.core.types import Generation

NODES_NAMED = 3


def pursue(state: JobState, now_s: float) -> None:
    """Queue all actions that are due. Calling it again with the same state and time adds nothing."""
    if state.over is not None:
        return
    _pursue(state, now_s)
    tell_changes(state, now_s)
    publish_protection(state)


def _pursue(state: JobState, now_s: float) -> None:
    if state.stopping is not None or state.ending is not None:
        pursue_end(state, now_s)
    elif state.finishing or everybody_left(state):
        pursue_finish(state, now_s)
    elif state.config.observe and not state.restarting:
        if state.complaint is not None or state.gone():
            observe(state, now_s, held=explains_complaint(state, now_s))
        else:
            pursue_checks(state, now_s)
            _refill(state, now_s)
    elif state.restarting:
        gather_world(state, now_s)
    elif gone := state.gone():
        if state.gather_until_s is None or now_s >= state.gather_until_s:
            _replace(state, gone, now_s)
    elif state.complaint is not None:
        if now_s >= state.complaint.until_s and not explains_complaint(state, now_s):
            _answer_complaint(state, now_s)
    else:
        pursue_checks(state, now_s)
        pursue_moves(state, now_s)
        _refill(state, now_s)
        pursue_fill(state, now_s)


def next_deadline_s(state: JobState, now_s: float) -> float | None:
    """Return when `pursue` must run if no event arrives first, or None if there is no deadline."""
    marks: list[float | None]
    if state.over is not None:
        return None
    if state.stopping is not None or state.ending is not None:
        marks = [end.until_s for end in (state.stopping, state.ending) if end is not None]
    elif state.finishing or everybody_left(state):
        marks = [state.status_until_s, state.release_at_s]
    elif state.config.observe and not state.restarting:
        marks = [state.gather_until_s]
        if state.complaint is not None:
            marks.append(None if explains_complaint(state, now_s) else state.complaint.until_s)
        elif not state.gone():
            marks += _calm_marks(state)
    elif state.restarting:
        marks = [state.park_until_s, *waiting_marks(state)]
    elif state.gone():
        marks = [state.gather_until_s]
        if state.gather_until_s is None:
            marks = [*waiting_marks(state), state.complaint.until_s if state.complaint else None]
    elif state.complaint is not None:
        marks = [None if explains_complaint(state, now_s) else state.complaint.until_s]
    else:
        marks = [*_calm_marks(state), *move_marks(state)]
    marks += watch_marks(state, now_s) if state.suspected else []
    marks += borrow_marks(state, now_s)
    due = [mark for mark in (*marks, state.absent_until_s, state.telling.due_s) if mark is not None]
    return max(now_s, min(due)) if due else None


def _calm_marks(state: JobState) -> list[float | None]:
    """Return the deadlines for replenishing and testing spares."""
    return [state.refill_at_s if state.incident is None else None, *check_marks(state)]


# ---- vacant ranks -------------------------------------------------------------------------------


def _replace(state: JobState, gone: Sequence[int], now_s: float) -> None:
    newest = state.newest
    assert newest is not None
    state.gather_until_s = None
    if left := [number for number in gone if state.members.workers[number].status == 0]:
        _wait_for_those_who_left(state, left, gone, now_s)
        return
    state.complaint = None  # the death explains it
    if why := never_protected(state, gone):
        end_unprotected(state, why, now_s)
        return
    if not state.setup_over:
        reason = state.incident.reason if state.incident else "a worker was lost"
        _restart_setup(state, reason, now_s)
        return
    if why := unprotected(state, gone):
        end_unprotected(state, why, now_s)
        return
    if len(gone) == len(state.places) and not state.moves.targets():
        # No worker is left to give a replacement the state or the results of the setup collectives.
        assert state.incident is not None
        state.incident.steps_lost = max(state.incident.steps_lost, state.published)
        _start_again(state, "rollback", f"{state.incident.reason}: no live copy is left", now_s)
        return
    comrades = moved_along(state, gone) if state.config.replace_unit == "node" else []
    gone = [*gone, *comrades]
    vacant = vacant_ranks(newest, gone, state.moves.retired)
    spares = state.spares()
    if len(spares) < len(vacant):
        _want_workers(state, vacant, len(vacant) - len(spares), now_s)
        return
    chosen = heirs(state, vacant, spares)
    leaving = frozenset(gone)
    store = store_node(
        state,
        lambda worker: (
            worker not in leaving and (worker in chosen or worker in state.places or worker in newest.donors)
        ),
    )
    generation = succeeding_generation(newest, gone, chosen, store, tuple(state.moves.retired))
    start_generation(state, generation, _explain(state, newest, generation), now_s)
    for number in comrades:
        state.kill(number, f"all ranks of {state.members.workers[number].node} were moved together")


def _restart_setup(state: JobState, reason: str, now_s: float) -> None:
    """Restart a job that has no protected step to continue from."""
    count_lost_steps(state)
    if failed_check(state, LOOP):
        _start_again(state, "rollback", f"{reason}, while training unprotected", now_s)
    else:
        reason = f"{reason}, before step {state.config.setup_steps} was published"
        _start_again(state, "restarted_in_setup", reason, now_s)


def _start_again(state: JobState, resolution: str, reason: str, now_s: float) -> None:
    """Restart all ranks, unless the restart budget is exhausted."""
    restart_world(state, resolution, reason, now_s)
    if state.over is None:
        gather_world(state, now_s)


def _explain(state: JobState, before: Generation, after: Generation) -> str:
    why = {victim.rank: victim.reason for victim in state.incident.victims} if state.incident else {}
    parts = []
    for rank in changed_ranks(before.ranks, after.ranks):
        old, new = before.ranks[rank], after.ranks[rank]
        living = state.members.workers[old].useful
        default = f"rank {rank}: worker {old} {'moves with its node' if living else 'is gone'}"
        parts.append(f"{why.get(rank, default)}; worker {new} takes over")
    return "; ".join(parts) or "a migration source was lost; the ranks keep their workers"


def _wait_for_those_who_left(state: JobState, left: Sequence[int], gone: Sequence[int], now_s: float) -> None:
    """Handle workers that exited with status 0. The script chose to stop, so they are not replaced."""
    names = ", ".join(state.name(number) for number in left)
    others_failed = state.complaint is not None and now_s >= state.complaint.until_s
    if others_failed or len(gone) > len(left):
        first = min(left, key=lambda number: state.members.workers[number].step)
        reason = (
            f"rank {state.rank_of(first)} left the loop at step {state.members.workers[first].step}, "
            f"but other ranks continued ({names} exited early with status 0)"
        )
        state.end(1, reason, now_s)


def _want_workers(state: JobState, vacant: Sequence[int], missing: int, now_s: float) -> None:
    """Obtain workers when there are too few idle spares: evict backfill jobs, use free slots, or wait."""
    ranks = ("rank " if len(vacant) == 1 else "ranks ") + ", ".join(map(str, vacant))
    leaving = reclaim(state, missing, f"its spare is needed for {ranks}", now_s)
    missing -= len(leaving)
    if not missing:
        wait_for(state, f"{say_leaving(leaving)}, for {ranks}", now_s, gives_up=True)
        return
    wanted = missing - len(state.members.starting())
    use_barred_slots(state, wanted, f"for {ranks}")
    restarts, most = state.restarts, state.config.max_restarts
    renew_budget(state, now_s)
    free = sorted(state.free_slots(), key=state.fill.borrowed.__contains__)  # avoid evictions
    for node, slot in free[: max(0, wanted)]:
        if not may_start_worker(state):
            break
        if state.start_failures >= state.config.start_failure_limit:
            break
        count_worker_start(state, now_s)
        reclaim_slot(state, node, slot, f"its slot is needed for {ranks}", now_s)
        state.start_worker(node, slot, f"no spare for {ranks} (restart {restarts.counted} of {most})")
    starting = [worker.number for worker in state.members.starting()]
    if len(starting) >= missing:
        what = f"worker {', '.join(map(str, starting))} to start, for {ranks}"
    elif not may_start_worker(state):
        what = f"a spare for {ranks}: the restart limit is reached (max restarts {most})"
    elif state.start_failures >= state.config.start_failure_limit:
        what = f"a spare for {ranks}: the last {state.start_failures} workers died while starting"
    elif machine := borrow(state, f"there is neither a spare nor a free slot for {ranks}", now_s):
        what = f"{machine}, for {ranks}"
    else:
        what = f"a free slot for {ranks} (add a node with keepstep agent --join)"
    wait_for(state, what, now_s, gives_up=True)


# ---- failure reports and spares ------------------------------------------------------------------


def _answer_complaint(state: JobState, now_s: float) -> None:
    """Handle a failure report that no death explains by reconnecting the same workers."""
    complaint, newest = state.complaint, state.newest
    assert complaint is not None and newest is not None
    reason = (
        f"{state.name(complaint.worker)} reports: {complaint.reason}; no worker is known to have "
        f"died{_who_is_away(state)}"
    )
    state.open_incident("complaint", reason, now_s, complaint.failed_s, None)
    state.same_map_streak += 1
    if not state.setup_over:
        _restart_setup(state, reason, now_s)
    elif why := failed_check(state, SCRIPT):
        end_unprotected(state, why, now_s)
    elif state.same_map_streak > state.config.same_map_limit:
        state.end(
            1,
            f"{reason}; {state.same_map_streak - 1} consecutive generations failed to resume training",
            now_s,
        )
    else:
        store = store_node(state, frozenset(newest.members).__contains__)
        generation = succeeding_generation(newest, (), (), store, tuple(state.moves.retired))
        start_generation(state, generation, f"{reason}; reconnecting the same workers", now_s)


def _who_is_away(state: JobState) -> str:
    """Describe the nodes on which a death would go unnoticed, because their agents are unreachable."""
    nodes = [node.name for node in state.suspects() if state.has_members(node.name)]
    more = "" if len(nodes) <= NODES_NAMED else f" and {len(nodes) - NODES_NAMED} more"
    return f", but the agent of {', '.join(nodes[:NODES_NAMED])}{more} is unreachable" if nodes else ""


def _refill(state: JobState, now_s: float) -> None:
    """Start spares up to the configured number, once training has resumed."""
    config = state.config
    if state.refill_at_s is None or now_s < state.refill_at_s or state.incident is not None:
        return
    state.refill_at_s = None
    if state.start_failures >= config.start_failure_limit:
        state.say(
            f"the last {state.start_failures} spares died while starting: no more will be started", "warning"
        )
        return
    missing = config.world_size + config.spares - state.members.useful_count()
    for node, slot in state.free_slots()[: max(0, missing)]:
        state.start_worker(node, slot, f"new spare on slot {slot} of {node}")
