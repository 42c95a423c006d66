"""Record the census of a transparent job, and schedule its drills.

A snapshot cannot be known to be complete. A recovery is labelled bit-exact only if a census has passed on every
rank and a drill has passed for each kind of rank, and is otherwise unverified. A drill that cannot restore its rank
turns protection off until another one can. A failure is then still given to a spare, because the attempt may succeed.
A rank whose drill was stopped before it contacted a service is not drilled again, and leaves the job unverified.
Recurring long step segments withdraw the verification until a drill that is aimed at them has passed.
A difference is final, so it ends the periodic drills. It is no cause for a warning if kernels could explain it.

A drill also fills the download and compiler caches of its node, so every node with a spare gets its own drills.
Every drill waits for room in the budget of `core.drill_budget`. One that repeats no steps never verifies the job.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Any

from keepstep.core.actions import StartDrill
from keepstep.core.drill_budget import CACHE_DRILL_STALL_S, MAX_STALL_S, PERIODIC_PART
from keepstep.core.events import CensusTaken, DrillFinished, DrillStallCharged, LongSegmentsTimed
from keepstep.core.job.protection.self_checks import protection, unprotected_members
from keepstep.core.long_segments import FOREIGN_KIND, RELEASED_SHARE, least_duration_s
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Worker, WorkerStage
from keepstep.core.state.protection.verification import (
    BUDGET_WAIT,
    CANNOT_RESTORE,
    FIRST_RETRY_S,
    KIND_TRAITS,
    PASSED,
    RESTORE_ONLY,
    STATE_DIFFERS,
    STEPS_DIFFER,
    USES_SERVICE,
    WARM_UP_ONLY,
    RunningDrill,
)

MAX_DETAIL_CHARS = 2000
_CONSEQUENCE = "Training continues; recoveries are unverified"
_VERIFIED = "recoveries are verified"
_SUGGESTION = "`keepstep rehearse` compares a repeated step at any size, and tolerates rounding noise"
_ORDINARY_KERNELS_BRIEF = (
    "recoveries lose no step, but stay unverified: steps do not repeat bit for bit, as is usual with "
    "PyTorch's default kernels. To verify them, call torch.use_deterministic_algorithms(True)"
)
MAX_KINDS = 16  # the first drills run back to back
UNRESTORABLE_RETRY_S = 60.0  # the least pause before a rank that could not be restored is tried again
_RESULTS = {
    "passed": PASSED,
    "unrepeatable": STEPS_DIFFER,
    "floats_differ": STEPS_DIFFER,
    "failed": STATE_DIFFERS,
    "unrestorable": CANNOT_RESTORE,
    "uses_service": USES_SERVICE,
    "restored": RESTORE_ONLY,
    "warmed_up": WARM_UP_ONLY,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class _NextDrill:
    due_s: float
    spare: int
    rank: int
    caches_only: bool = False
    segment_kind: int | None = None


def census_taken(state: JobState, event: CensusTaken) -> None:
    """Record a rank's census. Only changes are logged and persisted."""
    rank = state.rank_of(event.worker)
    if rank is None or not state.is_member(event.worker) or not state.transparent:
        return
    found, size = state.verification, state.config.world_size
    if state.config.drill_interval_s > 0 and found.addresses.get(event.worker) != event.drill_address:
        _add_source(state, event, rank)
    before, detail = found.census(size), event.detail[:MAX_DETAIL_CHARS]
    if event.ok:
        found.census_passed.add(rank)
        found.census_failed.pop(rank, None)
        if before != "passed" == found.census(size):
            _note(state, "census", "passed", step=event.step)
            text = f"a check at step {event.step} found no state that the snapshots miss"
            state.log(text, brief="" if state.why_unverified() else f"{_VERIFIED}: {text}")
    elif found.census_failed.get(rank) != detail:
        found.census_passed.discard(rank)
        known, found.census_failed[rank] = detail in found.census_failed.values(), detail
        if not known:  # ranks run the same code, and tend to find the same
            _note(state, "census", "failed", rank=rank, step=event.step, detail=detail)
            text = f"the census of rank {rank} failed at step {event.step}: {detail.rstrip('.')}"
            state.log(f"{text}. {_CONSEQUENCE}", "error")
        _doubt_open_incident(state)


def _add_source(state: JobState, event: CensusTaken, rank: int) -> None:
    """Note where a worker serves drills. It says so only once, so the next controller must find it in the ledger."""
    found, address = state.verification, event.drill_address
    found.addresses[event.worker] = address
    traits = found.traits.setdefault(rank, event.traits)
    facts = {"worker": event.worker, "rank": rank, "address": address, "traits": list(traits)}
    _note(state, "source", "found", **facts, **_record_caches(state, event.worker, rank))
    if rank in found.unrestorable:  # a replacement may have restored it after all
        found.next_drill_s, found.retry_s = None, FIRST_RETRY_S
    if len(found.traits) == state.config.world_size and not found.first_ranks:
        _choose_first_ranks(state)


def _record_caches(state: JobState, number: int, rank: int) -> dict[str, str]:
    """Record that `rank` has run on a worker's node, and return the fields for the ledger's note."""
    if (worker := state.members.workers.get(number)) is None:
        return {}
    state.verification.cached.setdefault(worker.node, set()).add(rank)
    state.verification.cache_drill_key = None
    return {"node": worker.node}


def _choose_first_ranks(state: JobState) -> None:
    """Choose one rank of each kind. If that gives too many, ranks are told apart by fewer traits."""
    assert state.newest is not None
    found, workers = state.verification, state.newest.ranks
    ranks = sorted(found.traits, key=lambda rank: (not found.addresses.get(workers[rank]), rank))
    kinds: dict[tuple[str, ...], int] = {}
    for count in range(KIND_TRAITS, -1, -1):
        kinds = {found.traits[rank][:count]: rank for rank in reversed(ranks)}
        if len(kinds) <= MAX_KINDS:
            break
    found.first_ranks = tuple(sorted(kinds.values()))
    _note(state, "kinds", "chosen", ranks=list(found.first_ranks))
    _review_segments(state, found.segments.reports)
    if (layouts := len({traits[:KIND_TRAITS] for traits in found.traits.values()})) > len(kinds):
        state.log(
            f"the ranks have {layouts} different state layouts, which is more than the limit of {MAX_KINDS} first "
            f"drills: these cover {len(kinds)} broader kinds of rank, and later drills take all ranks in turn",
            "warning",
        )
    elif (variants := len({traits[1:] for traits in found.traits.values()})) > MAX_KINDS:
        state.log(
            f"the ranks compile {variants} variants of their code, and spares fill their caches for only "
            f"{MAX_KINDS}. Put TORCHINDUCTOR_CACHE_DIR on shared storage, so that no replacement has to compile",
            "warning",
        )


def long_segments_timed(state: JobState, event: LongSegmentsTimed) -> None:
    """Record a rank's long segments. All ranks may report the same, so only what that changes is persisted."""
    rank = state.rank_of(event.worker)
    is_valid = all(0 <= found.kind <= FOREIGN_KIND for found in event.shares)
    if rank is None or not (state.is_member(event.worker) and state.transparent and is_valid):
        return
    segments = state.verification.segments
    was_unverified = bool(state.why_unverified())
    segments.reports[rank] = event
    _review_segments(state, [rank])
    if event.first_segment_s:
        if not segments.first_segments_s:
            _note(state, "first_segment", "pending", rank=rank, duration_s=event.first_segment_s)
        segments.first_segments_s[rank] = event.first_segment_s
    elif segments.first_segments_s.pop(rank, None) and not segments.first_segments_s:
        _note(state, "first_segment", "passed")
    if was_unverified and not state.why_unverified():
        state.log(f"no long steps are left that need a drill; {_VERIFIED}")


def _review_segments(state: JobState, ranks: Iterable[int]) -> None:
    """Decide whether the long segments of these ranks need a drill."""
    found = state.verification
    if not found.first_ranks:
        return
    segments = found.segments
    before = dict(segments.undrilled)
    was_verified = not state.why_unverified()
    for rank in ranks:
        segments.review(rank, found.first_rank_like(rank), found.budget.spent_s)
    if before.keys() - segments.undrilled.keys():  # another rank of that kind may still have them
        for rank in segments.reports:
            segments.review(rank, found.first_rank_like(rank), found.budget.spent_s)
    if segments.undrilled == before:
        return
    undrilled = list(segments.undrilled.values())
    outcome = "pending" if undrilled else "passed"
    _note(state, "long_segments", outcome, undrilled=list(map(asdict, undrilled)))
    if not before and not found.has_differed:  # or else no drill is aimed at them
        _doubt_open_incident(state)
        earlier = (
            ". An earlier label of bit_exact does not cover them"
            if was_verified and state.incident_count
            else ""
        )
        state.log(
            f"recoveries are unverified until a drill has repeated one of {undrilled[0].describe()}{earlier}"
        )


def drill_stall_charged(state: JobState, event: DrillStallCharged, now_s: float) -> None:
    """Charge the budget. The rank reports this, because a drill that fails may report nothing."""
    budget = state.verification.budget
    is_valid = state.transparent and event.worker in state.members.workers and 0 <= event.total_s < math.inf
    if is_valid and budget.charged_s.get(event.worker) != event.total_s:
        budget.start(now_s)
        budget.charge(event.worker, event.total_s)
        _note(
            state, "stall", "charged", worker=event.worker, total_s=event.total_s, age_s=budget.age_s(now_s)
        )
        _review_segments(state, state.verification.segments.reports)


def drill_finished(state: JobState, event: DrillFinished, now_s: float) -> None:
    """Record a drill's result. A bad one also counts if an earlier controller started the drill."""
    found, detail = state.verification, event.detail[:MAX_DETAIL_CHARS].rstrip(".")
    running, result = found.running, _RESULTS.get(event.outcome)
    if result in (USES_SERVICE, WARM_UP_ONLY) and event.rank in found.unrestorable:
        result = None  # only a further drill of this rank can turn protection on again
    awaited = running is not None and (running.number, running.worker) == (event.drill, event.worker)
    if not state.transparent or (not awaited and result in (PASSED, RESTORE_ONLY, WARM_UP_ONLY, None)):
        return
    if awaited and running is not None and running.caches_only and result != CANNOT_RESTORE:
        _cache_drill_finished(state, event, detail, now_s)
        return
    # Another drill has restored such a rank, and a save or an upload may fail only in the sandbox.
    is_aimed = running is not None and running.segment_kind is not None
    if event.outcome == "crashed" and not is_aimed:
        found.crashes[event.rank] = found.crashes.get(event.rank, 0) + 1
        # A recovery makes as many attempts.
        if found.crashes[event.rank] >= (limit := state.config.start_failure_limit):
            result, detail = CANNOT_RESTORE, f"{limit} attempts have failed. In the last one, {detail}"
    if event.outcome == "storage_failed" and not is_aimed:
        # A recovery waits for as long.
        failing_s = now_s - found.storage_failed_s.setdefault(event.rank, now_s)
        if failing_s >= state.config.setup_timeout_s:
            result = CANNOT_RESTORE
            detail = f"storage has failed for {failing_s:.0f} s. In the last attempt, {detail}"
    elif result is not None:
        found.storage_failed_s.clear()
    if result is None:
        if detail not in (found.drill_skipped, found.segments.skipped):
            text = f"the drill of rank {event.rank} had no result and will be repeated: {detail}"
            state.log(text, "warning")
        _retry_later(state, detail, now_s)
        return
    if result == USES_SERVICE:
        _record_service(state, event, detail)
    elif result in (RESTORE_ONLY, WARM_UP_ONLY):
        _record_partial(state, event, result, detail)
    else:
        _record_result(state, event, result, detail)
    if not awaited:
        return
    if running is not None and is_aimed and result != CANNOT_RESTORE:
        _segment_drill_finished(
            state, running, detail, now_s, is_too_costly=result in (RESTORE_ONLY, WARM_UP_ONLY)
        )
    else:
        _schedule_next(state, result, now_s)


def _schedule_next(state: JobState, result: str, now_s: float) -> None:
    found = state.verification
    found.running, found.drill_skipped = None, ""
    if found.pending_ranks():
        found.next_drill_s, found.retry_s = now_s, FIRST_RETRY_S
    elif result == CANNOT_RESTORE:
        found.retry_s = max(found.retry_s, min(UNRESTORABLE_RETRY_S, state.config.drill_interval_s))
        _retry_later(state, "", now_s)
    else:
        found.retry_s = FIRST_RETRY_S
        found.next_drill_s = now_s + (0.0 if found.unrestorable else state.config.drill_interval_s)


def _segment_drill_finished(
    state: JobState, drill: RunningDrill, detail: str, now_s: float, *, is_too_costly: bool = False
) -> None:
    """End a drill that was aimed at a long segment. These have their own pauses, so that periodic drills go on."""
    found = state.verification
    segments = found.segments
    found.running = None
    assert drill.segment_kind is not None
    if not segments.undrilled or segments.is_repeated(found.first_rank_like(drill.rank), drill.segment_kind):
        segments.attempts = 0
        segments.skipped = ""
        return
    pause_s = math.inf if is_too_costly else FIRST_RETRY_S * 2 ** min(segments.attempts, 20)
    segments.next_drill_s = now_s + min(pause_s, max(state.config.drill_interval_s, FIRST_RETRY_S))
    segments.attempts += 1
    segments.skipped = detail


def _cache_drill_finished(state: JobState, event: DrillFinished, detail: str, now_s: float) -> None:
    """Such a drill computes with faked results, so its crash says nothing about a recovery."""
    found = state.verification
    if event.outcome != "cached":
        state.log(f"a spare could not fill its node's caches for rank {event.rank}: {detail}", "warning")
    if event.outcome == "storage_failed":  # it does not count as an attempt
        found.cache_attempts[state.members.workers[event.worker].node, event.rank] -= 1
        found.running = None
        found.cache_drill_key = None
        failing_s = now_s - found.storage_failed_s.setdefault(event.rank, now_s)
        found.next_cache_drill_s = now_s + max(FIRST_RETRY_S, failing_s)
        return
    found.storage_failed_s.pop(event.rank, None)
    if event.outcome != "cached":
        _retry_later(state, detail, now_s)
        return
    if detail:
        state.log(
            f"a spare filled its node's caches only for the warm-up of rank {event.rank}: {detail}", brief=""
        )
    state.verification.running = None
    place = _record_caches(state, event.worker, event.rank)
    _note(state, "caches", "filled", drill=event.drill, rank=event.rank, **place)


def _record_partial(state: JobState, event: DrillFinished, result: str, detail: str) -> None:
    """Persist and log what a drill without steps has checked. It has not filled the caches for those steps."""
    found, rank = state.verification, event.rank
    was_unrestorable = bool(found.unrestorable)
    checked = {
        RESTORE_ONLY: f"only the restore of rank {rank} at step {event.step}, and repeated no steps",
        WARM_UP_ONLY: f"only the warm-up of rank {rank}, and not its restore",
    }[result]
    text = f"a drill checked {checked}: {detail}"
    found.record_drill(rank, result, text)
    _note(
        state, "drill", "skipped", drill=event.drill, rank=rank, step=event.step, result=result, detail=text
    )
    state.log(
        f"{text}. {_CONSEQUENCE}. {_SUGGESTION}" if rank in found.partial else text,
        brief="" if found.has_differed else None,
    )
    if was_unrestorable:
        _log_if_restorable(state, rank)


def _record_service(state: JobState, event: DrillFinished, detail: str) -> None:
    """Persist that a rank cannot be drilled."""
    if event.rank in state.verification.not_drilled:
        return
    text = f"rank {event.rank} is not drilled, because {detail}"
    state.verification.record_drill(event.rank, USES_SERVICE, text)
    state.verification.cache_drill_key = None
    _note(state, "drill", "skipped", drill=event.drill, rank=event.rank, result=USES_SERVICE, detail=text)
    _doubt_open_incident(state)
    state.log(
        f"{text}. Failures are recovered, but recoveries are unverified. A recovery or a migration of this rank "
        "may repeat the requests of its setup and first step",
        "warning",
    )


def _record_result(state: JobState, event: DrillFinished, result: str, detail: str) -> None:
    """Persist a result, and log what it changes."""
    found, rank, step = state.verification, event.rank, event.step
    was_unrestorable = bool(found.unrestorable)
    was_unverified = bool(state.why_unverified())
    had_differed = found.has_differed
    only_floats = event.outcome == "floats_differ"
    is_first_warning = result == STEPS_DIFFER and not only_floats and not found.steps_differ
    text = {
        PASSED: f"the drill passed: a spare repeated step {step} of rank {rank} bit for bit",
        STEPS_DIFFER: f"a drill restored rank {rank} exactly at step {step}, but the steps do not repeat: {detail}",
        STATE_DIFFERS: f"the drill of rank {rank} failed at step {step}: {detail}",
        CANNOT_RESTORE: f"a drill cannot restore rank {rank}: {detail}",
    }[result]
    found.record_drill(rank, result, text, only_floats=only_floats)
    facts: dict[str, Any] = {"drill": event.drill, "rank": rank, "step": step, "result": result}
    if only_floats:
        facts["only_floats"] = True
    facts |= _record_caches(state, event.worker, rank)
    if result == PASSED:
        if event.segment_kinds:
            is_foreign = FOREIGN_KIND in event.segment_kinds
            text += (
                ", and a later step that calls a C library" if is_foreign else ", and a long step after it"
            )
            facts["segment_kinds"] = list(event.segment_kinds)
        _note(state, "drill", "passed", **facts)
        found.segments.record_pass(found.first_rank_like(rank), event.segment_kinds)
        _review_segments(state, found.segments.reports)
        if was_unverified and not state.why_unverified():
            brief = f"{_VERIFIED} as exact: in a test, a spare repeated step {step} bit for bit"
            state.log(f"{text}; {_VERIFIED}", brief=brief)
        else:
            state.log(text, brief="")
    else:
        _note(state, "drill", "failed", **facts, detail=text)
        _doubt_open_incident(state)
    if result == CANNOT_RESTORE and not was_unrestorable:
        state.log(
            f"protection off: {text}. Training continues; a recovery would be tried, but should fail", "error"
        )
    elif result == STATE_DIFFERS and found.state_differs == text:
        state.log(f"{text}. {_CONSEQUENCE}", "error")
    elif result == STEPS_DIFFER:
        text += f". Failures are recovered and no step is lost; recoveries are unverified. {_SUGGESTION}"
        if not only_floats:
            text += (
                ". If the snapshots lack state that changes the batches or the loss, a failure ends the job"
            )
        if is_first_warning:
            state.log(text, "warning")
        elif only_floats and not had_differed:
            state.log(text, brief=_ORDINARY_KERNELS_BRIEF)
        else:
            state.log(text, "debug")
    if was_unrestorable:
        _log_if_restorable(state, rank)


def _log_if_restorable(state: JobState, rank: int) -> None:
    if not state.verification.unrestorable:
        still = protection(state)
        outcome = "protection is on again" if still.on else f"protection stays off: {still.reason}"
        state.log(f"a drill has now restored rank {rank}; {outcome}")


def spare_is_uncontained(state: JobState) -> None:
    """Have the status say why no drill runs, if that leaves no spare for one."""
    if not _drill_spares(state):
        state.verification.drill_skipped = "no spare can run one, because its node lacks the sandbox's hooks"


def _drill_spares(state: JobState) -> list[Worker]:
    return [spare for spare in state.spares() if not spare.is_uncontained]


def advance_drills(state: JobState, now_s: float) -> None:
    """Start a drill if one is due. Call only while there is no lost member or failure report."""
    found = state.verification
    if (running := found.running) is not None:
        if state.members.workers[running.worker].stage is not WorkerStage.IDLE:
            _retry_later(state, "its spare was lost or given a rank", now_s)
        elif now_s >= running.until_s:
            why = f"it did not finish within {_timeout_s(state, running.segment_kind):.0f} s (--timeouts setup=DURATION)"
            state.log(
                f"the drill of rank {running.rank} had no result and will be repeated: {why}", "warning"
            )
            _retry_later(state, why, now_s)
        return
    if not _may_drill(state):
        return
    found.budget.start(now_s)
    if found.next_drill_s is None:
        is_due = _is_urgent(state) or not (found.restored or found.partial)
        found.next_drill_s = now_s + (0.0 if is_due else state.config.drill_interval_s)
    is_needed = _is_urgent(state) or found.segment_target() is not None
    wait_s = found.budget.affordable_at_s(MAX_STALL_S) - now_s if is_needed else 0.0
    if wait_s > 0 and not found.waits_for_budget:
        spent = f"drills have stalled the job for {found.budget.spent_s:.0f} s"
        state.log(f"{spent}; {BUDGET_WAIT}. It can start in {wait_s / 3600:.1f} h")
    found.waits_for_budget = wait_s > 0
    if due := [drill for drill in _next_drills(state) if drill.due_s <= now_s]:
        _start_drill(state, due[0], now_s)


def _timeout_s(state: JobState, segment_kind: int | None) -> float:
    """Return a drill's time limit. It may wait a whole period for a long segment, and need another to repeat it."""
    if segment_kind is None:
        return state.config.setup_timeout_s
    longest_period_s = 2 * least_duration_s(segment_kind) / RELEASED_SHARE
    return state.config.setup_timeout_s + 2 * longest_period_s


def _start_drill(state: JobState, drill: _NextDrill, now_s: float) -> None:
    assert state.newest is not None
    found = state.verification
    timeout_s = _timeout_s(state, drill.segment_kind)
    if drill.caches_only:
        place = (state.members.workers[drill.spare].node, drill.rank)
        found.cache_attempts[place] = found.cache_attempts.get(place, 0) + 1
    found.drills += 1
    found.running = RunningDrill(
        number=found.drills,
        worker=drill.spare,
        rank=drill.rank,
        until_s=now_s + timeout_s,
        segment_kind=drill.segment_kind,
        caches_only=drill.caches_only,
    )
    address = found.addresses[state.newest.ranks[drill.rank]]
    state.actions.append(
        StartDrill(
            worker=drill.spare,
            drill=found.drills,
            rank=drill.rank,
            address=address,
            timeout_s=timeout_s,
            segment_kind=drill.segment_kind,
            caches_only=drill.caches_only,
        )
    )


def drill_deadlines(state: JobState, now_s: float) -> list[float | None]:
    """Return when `advance_drills` must run even if no event arrives."""
    found = state.verification
    if found.running is not None:
        return [found.running.until_s]
    if found.next_drill_s is None:
        return []
    if not _may_drill(state):  # an overdue drill waits for an event, such as a spare becoming idle
        return [found.next_drill_s] if found.next_drill_s > now_s else []
    return [drill.due_s for drill in _next_drills(state)]


def _is_urgent(state: JobState) -> bool:
    """Return whether a rank waits for its first drill, or for one that turns protection on again."""
    return bool(state.verification.unrestorable or state.verification.pending_ranks())


def _next_drills(state: JobState) -> list[_NextDrill]:
    """Return the next drills that fill caches, repeat a long segment and check a rank, if any. Needs `_may_drill`."""
    found, is_urgent = state.verification, _is_urgent(state)
    assert found.next_drill_s is not None and state.newest is not None
    drills = []
    if (not is_urgent or found.waits_for_budget) and (cache_drill := _cache_drill(state)) is not None:
        spare, uncached_rank = cache_drill
        due_s = max(found.next_cache_drill_s, found.budget.affordable_at_s(CACHE_DRILL_STALL_S))
        drills.append(_NextDrill(due_s=due_s, spare=spare, rank=uncached_rank, caches_only=True))
    spare = _drill_spares(state)[-1].number  # the last one that a recovery would take
    if (target := found.segment_target()) and found.addresses.get(state.newest.ranks[target.rank]):
        due_s = max(found.segments.next_drill_s, found.budget.affordable_at_s(MAX_STALL_S))
        drills.append(_NextDrill(due_s=due_s, spare=spare, rank=target.rank, segment_kind=target.kind))
    if (is_urgent or not found.has_differed) and (rank := _next_rank(state)) is not None:
        affordable_s = found.budget.affordable_at_s(MAX_STALL_S, 1.0 if is_urgent else PERIODIC_PART)
        drills.append(_NextDrill(due_s=max(found.next_drill_s, affordable_s), spare=spare, rank=rank))
    return drills


def _cache_drill(state: JobState) -> tuple[int, int] | None:
    """Return a spare, and a rank whose cache entries its node lacks."""
    found = state.verification
    if state.newest is None or not found.first_ranks or found.unrestorable:
        return None
    spares = {spare.node: spare.number for spare in _drill_spares(state)}
    key = (spares, found.drills, state.newest.number)
    if key != found.cache_drill_key:  # the choice looks at every rank, and this runs after every event
        found.cache_drill_key, found.cache_drill = key, _choose_cache_drill(state, spares)
    return found.cache_drill


def _choose_cache_drill(state: JobState, spares: dict[str, int]) -> tuple[int, int] | None:
    assert state.newest is not None
    found, workers = state.verification, state.newest.ranks
    kinds: dict[tuple[str, ...], int] = {}
    for rank, traits in sorted(found.traits.items()):
        if len(kinds) < MAX_KINDS and found.addresses.get(workers[rank]) and rank not in found.not_drilled:
            kinds.setdefault(traits[1:], rank)  # without the role
    choices = []
    for node, spare in spares.items():
        present = {found.traits[rank][1:] for rank in found.cached.get(node, ()) if rank in found.traits}
        for kind, rank in kinds.items():
            attempts = found.cache_attempts.get((node, rank), 0)
            if kind not in present and attempts < state.config.start_failure_limit:
                choices.append((attempts, len(present), spare, rank))
    # A node's first drill gains the most, since most entries are common to all ranks.
    return min(choices)[2:] if choices else None


def _may_drill(state: JobState) -> bool:
    found = state.verification
    # After a difference, no drill can verify the job, so the periodic ones are no longer worth their cost.
    return (
        state.config.drill_interval_s > 0
        and bool(found.first_ranks)
        and bool(not found.has_differed or found.unrestorable or found.pending_ranks() or _cache_drill(state))
        and state.progress.setup_over
        and state.incident is None
        and not state.moves.by_rank
        and not state.early_warm_ups.by_rank
        and bool(_drill_spares(state))
        and next(unprotected_members(state), None) is None
        and ((status := protection(state)).on or status.tries_recovery)
    )


def _next_rank(state: JobState) -> int | None:
    """Return a rank that serves drills: of a kind that has had none, one that was not restored, or any in turn."""
    assert state.newest is not None
    found, workers = state.verification, state.newest.ranks
    pending = found.pending_ranks()
    ranks = pending or sorted(found.unrestorable) or range(len(workers))
    # A rank whose drills have no result must not hold up the others.
    first = 0 if pending and not found.drill_skipped else found.drills
    if found.partial and not _is_urgent(state):  # those ranks get every other drill
        first, is_odd = divmod(found.drills, 2)
        if is_odd:
            ranks = [rank for rank in sorted(found.partial) if found.addresses.get(workers[rank])] or ranks
    turns = (ranks[(first + offset) % len(ranks)] for offset in range(len(ranks)))
    return next(
        (rank for rank in turns if found.addresses.get(workers[rank]) and rank not in found.not_drilled), None
    )


def _retry_later(state: JobState, why: str, now_s: float) -> None:
    found = state.verification
    if (running := found.running) is not None and running.caches_only:
        attempts = found.cache_attempts[state.members.workers[running.worker].node, running.rank]
        found.running = None
        found.next_cache_drill_s = now_s + FIRST_RETRY_S * attempts
        return
    if running is not None and running.segment_kind is not None:
        _segment_drill_finished(state, running, why, now_s)
        return
    found.running, found.drill_skipped, found.next_drill_s = None, why, now_s + found.retry_s
    found.retry_s = min(2 * found.retry_s, max(state.config.drill_interval_s, FIRST_RETRY_S))


def _doubt_open_incident(state: JobState) -> None:
    if state.incident is not None and not state.incident.unverified:
        state.incident.unverified = state.why_unverified() or ""
        state.persist("incident_phase", state.incident.body())


def _note(state: JobState, check: str, outcome: str, **facts: Any) -> None:
    state.persist("note", {"about": "verification", "check": check, "outcome": outcome, **facts})
