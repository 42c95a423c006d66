"""Decide what follows when ranks have waited for another one for longer than the script's timeout.

torchrun would end the job then. So whatever the absent rank is doing, replacing it costs less. If the replacement
hangs at the same step, the cause is in the script or its data: the job saves its last committed step, and ends.

The timeout applies in every state, with two allowances. A replacement may repeat what its rank had done since the last
step, and Keepstep's own work gets the `setup` timeout. A rereading of data may take longer than any timeout, so the clocks
start again whenever it advances. A recovery that is about to begin and the job's last save have
their own deadlines, which `tests/sim/test_hangs.py` checks together with these rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from keepstep.core.actions import ExpireTimeout
from keepstep.core.detection.desync import name_ranks
from keepstep.core.detection.rule import Observation, Symptom, WaitCosts, when_to_act
from keepstep.core.events import GroupTimedOut
from keepstep.core.job.checkpointing.last_save import give_up
from keepstep.core.job.failures.worker_loss import member_lost
from keepstep.core.job.protection.protection_status import NO_COPY, reported_protection
from keepstep.core.job.rereading import longest_standstill
from keepstep.core.job.restarts_in_place import can_replace, can_restore, is_warming_up
from keepstep.core.job.scheduling.migration import force_switch
from keepstep.core.job.suspicions.records import record_suspicion
from keepstep.core.job.suspicions.stalls import ranks_stalled
from keepstep.core.state.attempts import ExpiredTimeout
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.timeouts import RULES, SLOW_COPY_BYTES_PER_S, TimeoutEffect
from keepstep.exit_codes import EXIT_FAILED

# A replacement has cold caches, and may have to compile what it repeats.
REPEATED_WORK_FACTOR = 2.0
# Another rank may hang during the recovery from the first. A third one at the same step is no coincidence.
MAX_REPLACEMENTS_PER_STEP = 2
# A member that waits for a replacement reports the `members` timeout, which starts a new generation. That comes first.
MEMBERS_TIMEOUT_FACTOR = 2.0
# When one rereading has stood still for its whole limit, those that have for this share of it end too.
STUCK_SHARE = 0.5


def group_timed_out(state: JobState, event: GroupTimedOut, now_s: float) -> None:
    """Give the absent ranks more time, replace them, end the job, or let the timeout take its usual effect."""
    newest = state.newest
    if newest is None or event.waits.generation != newest.number:
        return
    if state.phase is JobPhase.FINISHING:
        _expire(state, event, ())
        return
    if not _is_undecided(state) or any(is_warming_up(state, number) for number in event.absent):
        return  # for the latter, see `judge_restores`
    event = replace(event, waited_s=min(event.waited_s, now_s - state.rereadings.rank_progress_s))
    allowance_s = _repeated_work_s(state)
    if event.is_held_by_keepstep:
        allowance_s += _own_work_s(state)
    if not _has_passed(event, allowance_s):
        return
    # This makes `silence` give up the ranks that are stopped or unreachable, which may be the cause.
    state.suspicions.group_timed_out(now_s)
    lacks_answers = state.suspicions.silent or any(map(state.has_members, event.unanswered))
    if lacks_answers and not _has_passed(event, allowance_s + state.config.setup_timeout_s):
        return
    _act(state, event, now_s)


def _is_undecided(state: JobState) -> bool:
    """Return whether the ranks run the newest generation, and nothing is about to replace it."""
    is_failing = state.gone() or state.recovery.failure_report or state.suspicions.pending
    return state.phase is JobPhase.RUNNING and not is_failing and state.checkpoints.last is None


# ---- allowances ----------------------------------------------------------------------------------


def _has_passed(event: GroupTimedOut, allowance_s: float) -> bool:
    observation = Observation(symptom=Symptom.INACTIVE, since_s=0.0)
    costs = WaitCosts(timeout_s=event.timeout_s + allowance_s)
    return event.waited_s >= when_to_act(observation, costs).at_s


def _repeated_work_s(state: JobState) -> float:
    """Return how long a replacement may take to get back to where its rank was, such as deep in an evaluation."""
    incident = state.incident
    if incident is None or incident.announced_s is None:
        return 0.0
    if incident.last_step_s is None:  # an earlier controller saw that step
        return state.config.setup_timeout_s
    worked_s = incident.announced_s - incident.last_step_s - incident.idle_s
    return REPEATED_WORK_FACTOR * max(0.0, worked_s)


def _own_work_s(state: JobState) -> float:
    """Return how long a rank may spend on a snapshot, a save, a drill's copy or a restore."""
    config = state.config
    save_s = 0.0 if config.checkpoints is None else config.checkpoints.timeout_s
    copy_s = state.protection.replicas.workload.state_bytes / SLOW_COPY_BYTES_PER_S
    return max(config.setup_timeout_s, save_s) + copy_s


# ---- actions -------------------------------------------------------------------------------------


def _act(state: JobState, event: GroupTimedOut, now_s: float) -> None:
    waits = event.waits
    # The host of a stuck GPU keeps launching, so a rank whose GPU waits for that one can seem to be behind.
    hung = [
        number for number in event.absent if state.is_member(number) and number not in waits.in_collective_s
    ]
    if (waits.in_kernel_s or not hung) and _recover_from_stall(state, event, now_s):
        return
    # A rank that is blocked in a launch with the GIL held would not notice an expiry.
    can_expire = any(number not in waits.holding_gil_s for number in event.waiting)
    why = (
        f"other ranks have waited for it for longer than the process group's timeout of {event.timeout_s:g} s"
    )
    if not hung:
        if can_expire:  # otherwise all ranks are blocked, and `ranks_stalled` has a deadline for that
            _expire(state, event, ())
    elif event.effect is TimeoutEffect.IS_CAUGHT:
        _expire(state, event, hung)
    elif _may_replace(state, event, hung, now_s):
        _kill(state, hung, why, event.waited_s, now_s, event.absent_stacks)
    elif not can_expire or _ends_with_save(state, event, hung):
        _end_job(state, hung, why, event.waited_s, now_s, event.absent_stacks)
    else:
        _expire(state, event, hung)


def _recover_from_stall(state: JobState, event: GroupTimedOut, now_s: float) -> bool:
    """Replace a stalled GPU, or repeat a collective that lacks nobody. Returns whether a recovery begins."""
    if event.is_mismatch:
        return False  # no recovery makes different calls match
    # With gloo the script gets an exception, which it may expect if a rank is late.
    is_fatal = event.effect is TimeoutEffect.EXITS or event.lacks_nobody
    ranks_stalled(state, replace(event.waits, overdue_s=event.timeout_s, timeout_is_fatal=is_fatal), now_s)
    if not _is_undecided(state):
        return True
    if is_fatal and state.moves.pending and state.config.hang_timeout_s != 0:
        force_switch(state, f"the process group's timeout of {event.timeout_s:g} s has passed", now_s)
        return True
    return False


def _may_replace(state: JobState, event: GroupTimedOut, hung: Sequence[int], now_s: float) -> bool:
    if state.config.hang_timeout_s == 0 or not state.progress.setup_over or _has_recurred(state, hung):
        return False
    if any(number in event.waits.in_kernel_s for number in hung):
        return False  # `ranks_stalled` has replaced that GPU once, or has found that it must not
    if event.effect is TimeoutEffect.ENDS_PROTECTION:
        is_worthwhile = can_restore(state, hung)  # the job may train on, so no step may be lost
    else:
        protection = reported_protection(state)
        is_worthwhile = protection.on or protection.reason == NO_COPY
    return is_worthwhile and can_replace(state, len(hung), now_s)


def _has_recurred(state: JobState, hung: Sequence[int]) -> bool:
    earlier = state.stalls.hung_ranks.get(state.committed_steps(), [])
    ranks = {state.member_ranks[number] for number in hung}
    return len(earlier) >= MAX_REPLACEMENTS_PER_STEP or any(ranks & replaced for replaced in earlier)


def _ends_with_save(state: JobState, event: GroupTimedOut, hung: Sequence[int]) -> bool:
    """Return whether an expiry would end the job, and take a step with it that the other ranks can still save."""
    if event.effect is TimeoutEffect.ENDS_PROTECTION or state.config.hang_timeout_s == 0:
        return False
    return state.config.checkpoints is not None and state.progress.setup_over and can_restore(state, hung)


def _kill(
    state: JobState, hung: Sequence[int], why: str, waited_s: float, now_s: float, stacks: str = ""
) -> None:
    """Give up hung members. `decisions` then replaces them like any others."""
    ranks = frozenset(state.member_ranks[number] for number in hung)
    state.stalls.hung_ranks.setdefault(state.committed_steps(), []).append(ranks)
    observation = Observation(symptom=Symptom.INACTIVE, since_s=now_s - waited_s)
    follows_failure = state.has_proven_failure()
    for number in hung:
        worker = state.members.workers[number]
        member_lost(state, worker, "suspicion", f"is considered failed: {why}", now_s, observation.since_s)
        state.kill(number, why, is_hung=True)
    assert state.incident is not None
    state.incident.idle_s += waited_s
    if not follows_failure:
        record_suspicion(state, observation, now_s, timed_out=True)
    if stacks:
        state.log(stacks, "error")


def _end_job(
    state: JobState, hung: Sequence[int], why: str, waited_s: float, now_s: float, stacks: str = ""
) -> None:
    outcome = "a replacement has not helped" if _has_recurred(state, hung) else "cannot be replaced"
    reason = f"{_describe_hang(state, hung)}, and {outcome}"
    _kill(state, hung, why, waited_s, now_s, stacks)
    give_up(state, EXIT_FAILED, reason, now_s)


def _expire(state: JobState, event: GroupTimedOut, hung: Sequence[int]) -> None:
    """Let the timeout take the effect that it has under torchrun."""
    waiting = [number for number in event.waiting if state.is_member(number)]
    if not waiting:
        return
    names = name_ranks(sorted(state.member_ranks[number] for number in waiting))
    state.log(f"the process group's timeout has expired in {names}: {event.finding}\n{event.stacks}", "error")
    state.actions.extend(ExpireTimeout(worker=number) for number in waiting)
    if hung and event.effect is not TimeoutEffect.ENDS_PROTECTION:
        state.stalls.expired = ExpiredTimeout(
            step=state.committed_steps(), waiting=frozenset(waiting), reason=_describe_hang(state, hung)
        )


def _describe_hang(state: JobState, hung: Sequence[int]) -> str:
    ranks = sorted(state.member_ranks[number] for number in hung)
    return f"{name_ranks(ranks)} hung at step {state.committed_steps()}"


# ---- replacements that never get their state -----------------------------------------------------


def judge_restores(state: JobState, now_s: float) -> None:
    """Treat the replacements as hung that have not got their state in time. Runs after every event.

    No script's timeout runs before then. If all ranks are new, not even a survivor waits for them.
    """
    due_s = restore_deadline_s(state)
    if due_s is None or now_s < due_s:
        return
    assert state.incident is not None and state.incident.announced_s is not None
    assert state.newest is not None
    state.stalls.restored_generation = state.newest.number
    if state.transparent:
        hung = [number for number in state.newest.ranks if is_warming_up(state, number)]
    elif state.progress.last_plan_generation != state.newest.number:
        hung = [number for number in state.incident.replacements.values() if state.is_member(number)]
    else:
        return  # after the vote, each of a model-aware worker's waits has its own timeout
    if not hung:
        return
    waited_s = now_s - state.incident.announced_s
    why = f"it has not restored its rank within {waited_s:.0f} s (--timeouts setup=DURATION)"
    if _has_recurred(state, hung):
        _end_job(state, hung, why, waited_s, now_s)
    else:
        _kill(state, hung, why, waited_s, now_s)


def restore_deadline_s(state: JobState) -> float | None:
    """Return when `judge_restores` looks at the newest generation, or None if it has no reason to."""
    incident = state.incident
    newest = state.newest
    if incident is None or incident.announced_s is None or newest is None or newest.fresh:
        return None
    if state.stalls.restored_generation == newest.number or state.moves.pending or not _is_undecided(state):
        return None
    if state.suspicions.silent is not None:
        return None  # that wait has its own limit
    workload = replace(state.protection.replicas.workload, step_s=state.moves.step_timer.step_s)
    members_s = state.config.members_timeout_s or RULES["members"].timeout_s(workload)
    since_s = max(incident.announced_s, state.suspicions.silence_ended_s, state.rereadings.rank_progress_s)
    return since_s + max(_own_work_s(state), MEMBERS_TIMEOUT_FACTOR * members_s)


# ---- rereadings that stand still -----------------------------------------------------------------


def judge_rereadings(state: JobState, now_s: float) -> None:
    """Treat the workers as hung whose rereading has stopped advancing. Runs after every event.

    No rank may be waiting for them: all ranks of a resume may read, and a migration's target holds nobody up.
    """
    due_s = rereading_deadline_s(state)
    if due_s is None or now_s < due_s:
        return
    limit_s = _own_work_s(state)
    # Ranks that hang in the same place have begun within moments of each other. They must count as one hang.
    stuck = [
        rereading
        for worker, rereading in state.rereadings.running.items()
        if state.members.workers[worker].active and now_s - rereading.progress_s >= STUCK_SHARE * limit_s
    ]
    source = stuck[0].report.source
    why = f"its reading of {source} has not advanced for {limit_s:.0f} s (--timeouts setup=DURATION)"
    hung = []
    for rereading in stuck:
        if state.is_member(worker := rereading.report.worker):
            hung.append(worker)
        else:
            state.log(f"worker {worker} cannot take over rank {rereading.rank}: {why}", "warning")
            state.kill(worker, why)
    if hung and _has_recurred(state, hung):
        _end_job(state, hung, why, limit_s, now_s)
    elif hung:
        _kill(state, hung, why, limit_s, now_s)


def rereading_deadline_s(state: JobState) -> float | None:
    """Return when `judge_rereadings` acts unless there is progress, or None if it has no reason to."""
    rereading = longest_standstill(state)
    if rereading is None or not _is_undecided(state) or state.suspicions.silent is not None:
        return None
    return max(rereading.progress_s, state.suspicions.silence_ended_s) + _own_work_s(state)
