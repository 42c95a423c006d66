"""Record the census of a transparent job, and schedule its drills.

A snapshot cannot be known to be complete. A recovery is labelled bit-exact only if a census has passed on every
rank and a drill has passed, and is otherwise unverified. Neither check affects training or protection.
"""

from __future__ import annotations

from typing import Any

from keepstep.core.actions import StartDrill
from keepstep.core.events import CensusTaken, DrillFinished
from keepstep.core.recovery.protection import protection
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import WorkerStage
from keepstep.core.state.verification import FIRST_RETRY_S, Drill

MAX_DETAIL_CHARS = 2000
_CONSEQUENCE = "Training continues; recoveries are unverified"


def census_taken(state: JobState, event: CensusTaken) -> None:
    """Record a rank's census. Only changes are logged and persisted."""
    rank = state.rank_of(event.worker)
    if rank is None or not state.is_member(event.worker) or not state.transparent:
        return
    found, size = state.verification, state.config.world_size
    found.addresses[event.worker] = event.drill_address
    before, detail = found.census(size), event.detail[:MAX_DETAIL_CHARS]
    if event.ok:
        found.census_passed.add(rank)
        found.census_failed.pop(rank, None)
        if before != "passed" == found.census(size):
            _note(state, "census", "passed", step=event.step)
            state.log(f"the census passed on every rank at step {event.step}")
    elif found.census_failed.get(rank) != detail:
        found.census_passed.discard(rank)
        known, found.census_failed[rank] = detail in found.census_failed.values(), detail
        if not known:  # ranks run the same code, and tend to find the same
            _note(state, "census", "failed", rank=rank, step=event.step, detail=detail)
            text = f"the census of rank {rank} failed at step {event.step}: {detail.rstrip('.')}"
            state.log(f"{text}. {_CONSEQUENCE}", "error")
        _doubt_open_incident(state)


def drill_finished(state: JobState, event: DrillFinished, now_s: float) -> None:
    """Record a drill's result. A failure also counts if an earlier controller started the drill."""
    found, detail = state.verification, event.detail[:MAX_DETAIL_CHARS]
    awaited = found.running is not None and (found.running.number, found.running.worker) == (
        event.drill,
        event.worker,
    )
    if event.outcome == "failed" and state.transparent and not found.drill_failed:
        found.running = None
        found.drill_failed = f"the drill of rank {event.rank} failed at step {event.step}: {detail}"
        _note(state, "drill", "failed", drill=event.drill, rank=event.rank, detail=found.drill_failed)
        state.log(f"{found.drill_failed.rstrip('.')}. {_CONSEQUENCE}", "error")
        _doubt_open_incident(state)
    elif awaited and event.outcome == "passed":
        found.running, found.retry_s, found.drill_skipped = None, FIRST_RETRY_S, ""
        found.drills_passed += 1
        found.next_drill_s = now_s + state.config.drill_interval_s
        _note(state, "drill", "passed", drill=event.drill, rank=event.rank, step=event.step)
        verified = "; recoveries are verified" if found.drills_passed == 1 and not state.doubt() else ""
        state.log(
            f"the drill passed: a spare repeated step {event.step} of rank {event.rank} bit for bit{verified}"
        )
    elif awaited:
        if detail != found.drill_skipped:
            state.log(
                f"the drill of rank {event.rank} had no result and will be repeated: {detail}", "warning"
            )
        _retry_later(state, detail, now_s)


def advance_drills(state: JobState, now_s: float) -> None:
    """Start a drill if one is due. Call only while there is no lost member or failure report."""
    found = state.verification
    if (running := found.running) is not None:
        if state.members.workers[running.worker].stage is not WorkerStage.IDLE:
            _retry_later(state, "its spare was lost or given a rank", now_s)
        elif now_s >= running.until_s:
            _retry_later(state, "the last one timed out", now_s)
        return
    if not _may_drill(state):
        return
    if found.next_drill_s is None:
        found.next_drill_s = now_s + (state.config.drill_interval_s if found.drills_passed else 0.0)
    if now_s < found.next_drill_s or (rank := _next_rank(state)) is None:
        return
    assert state.newest is not None
    spare = state.spares()[-1]  # the last one that a recovery would take
    found.drills += 1
    until_s = now_s + state.config.setup_timeout_s
    found.running = Drill(number=found.drills, worker=spare.number, rank=rank, until_s=until_s)
    address = found.addresses[state.newest.ranks[rank]]
    state.actions.append(StartDrill(worker=spare.number, drill=found.drills, rank=rank, address=address))


def drill_deadlines(state: JobState, now_s: float) -> list[float | None]:
    """Return when `advance_drills` must run even if no event arrives."""
    found = state.verification
    if found.running is not None:
        return [found.running.until_s]
    # A drill that is overdue waits for an event, such as a spare becoming idle.
    return [found.next_drill_s] if found.next_drill_s is not None and found.next_drill_s > now_s else []


def _may_drill(state: JobState) -> bool:
    found, config = state.verification, state.config
    return (
        config.drill_interval_s > 0
        and found.census(config.world_size) == "passed"
        and not found.drill_failed
        and state.setup_over
        and state.incident is None
        and not state.moves.by_rank
        and bool(state.spares())
        and protection(state).on
    )


def _next_rank(state: JobState) -> int | None:
    """Take the ranks in turn, leaving out those that do not serve drills."""
    assert state.newest is not None
    found, workers = state.verification, state.newest.ranks
    turns = ((found.drills + offset) % len(workers) for offset in range(len(workers)))
    return next((rank for rank in turns if found.addresses.get(workers[rank])), None)


def _retry_later(state: JobState, why: str, now_s: float) -> None:
    found = state.verification
    found.running, found.drill_skipped, found.next_drill_s = None, why, now_s + found.retry_s
    found.retry_s = min(2 * found.retry_s, max(state.config.drill_interval_s, FIRST_RETRY_S))


def _doubt_open_incident(state: JobState) -> None:
    if state.incident is not None and not state.incident.unverified:
        state.incident.unverified = state.doubt()
        state.persist("incident_phase", state.incident.body())


def _note(state: JobState, check: str, outcome: str, **facts: Any) -> None:
    state.persist("note", {"about": "verification", "check": check, "outcome": outcome, **facts})
