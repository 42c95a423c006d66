"""Judge ranks that stand still in native code: in a collective, behind a GPU that has stopped, or with the GIL held.

A long kernel can look the same. So a stall starts at most one recovery per step, and one that ends by itself raises
the limit.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from keepstep.core.detection.hangs import HangConfig
from keepstep.core.detection.rule import ActionTime, Observation, Symptom, WaitCosts, lossless_if, when_to_act
from keepstep.core.events import CollectiveStalled, FailureReported, RanksStalled
from keepstep.core.job.failures.worker_loss import member_lost
from keepstep.core.job.progress import failure_reported, is_current_report
from keepstep.core.job.protection.copies import has_state
from keepstep.core.job.restarts_in_place import can_replace, can_restore, kill_to_restart
from keepstep.core.job.suspicions.costs import reconnect_s, recovery_s, script_timeout_s
from keepstep.core.job.suspicions.records import record_suspicion, refute_suspicion
from keepstep.core.job.suspicions.workers import note_running_wait
from keepstep.core.state.attempts import RecoveredStall
from keepstep.core.state.incident import STALL
from keepstep.core.state.job_state import JobState
from keepstep.core.state.suspicions import Awaited
from keepstep.core.timeouts import RULES, Workload

HARMLESS_STALL_FACTOR = 2.0
LAST_COPY_FACTOR = 2.0  # a rollback costs more than a longer wait
# A transparent rank reports its group's timeout itself, and fails as under torchrun if it recurs. That comes first.
GROUP_TIMEOUT_GRACE_S = 60.0


def ranks_stalled(state: JobState, event: RanksStalled, now_s: float) -> None:
    """Free a recovery from blocked survivors, or start one."""
    newest = state.newest
    if newest is None or event.generation != newest.number or state.lifecycle.restarting:
        return
    if state.phase.is_past_training or state.checkpoints.last:
        return
    state.stalls.blocked = frozenset(event.holding_gil_s)
    state.stalls.blocked_at_step = state.progress.published
    # After the vote, a survivor's long call holds up nothing but the script itself.
    awaits_votes = (
        not (newest.fresh or state.moves.pending) and state.progress.last_plan_generation != newest.number
    )
    if state.incident is not None and awaits_votes:
        _end_blocked_survivors(state, event, now_s)
    if _is_explained(state) or state.config.hang_timeout_s == 0:
        return
    watched_s = event.all_waits_s() if event.stuck_collective else dict(event.in_kernel_s)
    is_outdated = _may_predate_last_step(state, watched_s)
    _learn_harmless_stalls(state, watched_s)
    if is_outdated:
        return
    is_repeated = state.stalls.recovered_step == state.committed_steps()
    if is_repeated:
        _refute_if_repeated(state, event)
    may_recover = state.progress.setup_over and not is_repeated
    if may_recover and (_replace_stalled_gpus(state, event, now_s) or _reconnect(state, event, now_s)):
        assert state.incident is not None
        state.incident.evidence[STALL] = {"running_s": event.running_s}
        state.stalls.recovered_step = state.committed_steps()
        state.stalls.watched_s = {}
    elif (blocked_s := _blocked_on_gpus_s(state, event)) is not None:
        observation = _observe(state, blocked_s, now_s)
        timeout_s = _timeout_s(state)
        if state.transparent and not state.config.hang_timeout_s:
            timeout_s += GROUP_TIMEOUT_GRACE_S
        if now_s >= when_to_act(observation, WaitCosts(timeout_s=timeout_s)).at_s:
            reason = f"all ranks are blocked, and a GPU made no progress for {timeout_s:g} s"
            _report_failure(state, _longest_waiting(state, event), reason, observation, now_s, timed_out=True)


def collective_stalled(state: JobState, event: CollectiveStalled, now_s: float) -> None:
    """Reconnect the same workers, once the rule says so."""
    if not is_current_report(state, event.worker, event.generation) or _is_explained(state):
        return
    if state.phase.is_past_training:
        return
    minimum_s = state.config.collective_timeout_s or RULES["collective"].minimum_s
    observation = _observe(state, event.stalled_s, now_s, minimum_s)
    costs = WaitCosts(
        timeout_s=script_timeout_s(state),
        lossless_since_s=lossless_if(True),
        recovery_s=reconnect_s(state),
        nccl_retries_s=state.suspicions.nccl_retries_s,
        chosen_wait_s=state.config.collective_timeout_s,
    )
    if time := _due(state, "a collective that makes no progress", observation, costs, now_s):
        _report_failure(state, event.worker, event.reason, observation, now_s, timed_out=time.is_timeout)


def _is_explained(state: JobState) -> bool:
    return bool(state.gone() or state.recovery.failure_report or state.suspicions.silent)


# ---- limits --------------------------------------------------------------------------------------


def _observe(state: JobState, stalled_s: float, now_s: float, minimum_s: float = 0.0) -> Observation:
    # The time in which a rank was stopped or unreachable says nothing about the others.
    since_s = max(now_s - stalled_s, state.suspicions.silence_ended_s)
    return Observation(symptom=Symptom.STALLED, since_s=since_s, minimum_s=minimum_s)


def _due(
    state: JobState, awaited: str, observation: Observation, costs: WaitCosts, now_s: float
) -> ActionTime | None:
    """Return the rule's time if it has come. Otherwise put the wait into the status."""
    time = when_to_act(observation, costs)
    if now_s >= time.at_s:
        return time
    if now_s >= observation.since_s + min(observation.minimum_s, RULES["stall"].minimum_s) / 2:
        note_running_wait(state, Awaited(awaited, observation.since_s, time.at_s))
    return None


def _stall_timeout_s(state: JobState) -> float:
    workload = Workload(step_s=state.moves.step_timer.step_s)
    return state.config.stall_timeout_s or RULES["stall"].timeout_s(workload)


def _timeout_s(state: JobState) -> float:
    if state.config.hang_timeout_s:
        return state.config.hang_timeout_s
    # A model-aware script cannot raise its timeout for long steps.
    scaled_s = 0.0 if state.transparent else HangConfig().pace_factor * state.moves.step_timer.step_s
    return max(script_timeout_s(state), scaled_s)


def _observe_gpu(state: JobState, stalled_s: float, now_s: float) -> Observation:
    minimum_s = max(_stall_timeout_s(state), HARMLESS_STALL_FACTOR * state.stalls.longest_harmless_s)
    return _observe(state, stalled_s, now_s, minimum_s)


def _gpu_costs(state: JobState, event: RanksStalled, ranks: int) -> WaitCosts:
    """Return the costs of replacing this many ranks, which the caller has found to lose no step."""
    return WaitCosts(
        # A GPU that has stood still for most of a group's timeout is the reason why that has passed.
        timeout_s=min(_timeout_s(state), (event.overdue_s or math.inf) / 2),
        lossless_since_s=lossless_if(True),
        recovery_s=recovery_s(state, ranks),
        nccl_retries_s=state.suspicions.nccl_retries_s,
        chosen_wait_s=state.config.stall_timeout_s,
    )


def _may_predate_last_step(state: JobState, watched_s: Mapping[int, float]) -> bool:
    """Return whether a sample continues a stall during which a step was committed.

    Samples and reports of progress take different ways, so either may be late. The stall has usually ended. If it
    has not, the next sample shows a longer wait.
    """
    history = state.stalls
    if (step := state.committed_steps()) != history.watched_step:
        history.watched_step = step
        history.outdated_s = {
            number: waited_s
            for number, waited_s in watched_s.items()
            if waited_s >= history.watched_s.get(number, math.inf)
        }
    return any(watched_s.get(number) == waited_s for number, waited_s in history.outdated_s.items())


def _learn_harmless_stalls(state: JobState, watched_s: dict[int, float]) -> None:
    history = state.stalls
    for number, before_s in history.watched_s.items():
        if watched_s.get(number, 0.0) < before_s and state.is_member(number):
            history.longest_harmless_s = max(history.longest_harmless_s, before_s)
    history.watched_s = watched_s


def _refute_if_repeated(state: JobState, event: RanksStalled) -> None:
    """Refute the last suspicion if a new worker's GPU is busy for most of that time at the same step."""
    recovered = state.stalls.recovered
    if recovered is not None and max(event.in_kernel_s.values(), default=0.0) >= recovered.waited_s / 2:
        state.stalls.recovered = None
        refute_suspicion(state, recovered.incident, "the GPU's work takes as long when the step is repeated")


def _of_live_members(state: JobState, waits_s: Mapping[int, float]) -> dict[int, float]:
    return {
        number: waited_s
        for number, waited_s in sorted(waits_s.items())
        if state.is_member(number) and state.members.workers[number].active
    }


def _blocked_on_gpus_s(state: JobState, event: RanksStalled) -> float | None:
    """Return how long all ranks have waited, if they all do and some of them for their GPU."""
    # A rank that holds the GIL cannot say what it waits for.
    waits_for_gpu = bool(event.in_kernel_s or event.in_collective_s or event.stuck_collective)
    waits_s = _of_live_members(state, event.all_waits_s())
    return min(waits_s.values()) if waits_for_gpu and len(waits_s) >= state.config.world_size else None


# ---- actions -------------------------------------------------------------------------------------


def _end_blocked_survivors(state: JobState, event: RanksStalled, now_s: float) -> None:
    """End the survivors that cannot take part in the recovery, because none of their threads gets the GIL."""
    limit_s = _stall_timeout_s(state)
    for number, blocked_s in _of_live_members(state, event.holding_gil_s).items():
        if not has_state(state, number) or blocked_s < limit_s:
            continue  # a warm-up has no peers that it could be waiting for
        text = f"has been blocked in native code for {blocked_s:.0f} s, and cannot join the recovery"
        # The recovery is under way, and NCCL has nothing left to retry.
        costs = WaitCosts(
            timeout_s=LAST_COPY_FACTOR * limit_s if state.has_checkpoint else _timeout_s(state),
            lossless_since_s=lossless_if(can_restore(state, {number})),
            chosen_wait_s=limit_s,
        )
        if blocked_s >= when_to_act(Observation(symptom=Symptom.STALLED, since_s=0.0), costs).at_s:
            kill_to_restart(state, state.members.workers[number], text, now_s)
        elif number not in state.stalls.awaited:
            state.stalls.awaited.add(number)
            state.log(f"{state.name(number)} {text}. It holds the only copy of its state: waiting", "warning")


def _replace_stalled_gpus(state: JobState, event: RanksStalled, now_s: float) -> bool:
    """Replace the workers whose GPUs stand still outside any collective, and return whether there were any."""
    waits_s = _of_live_members(state, event.in_kernel_s)
    # If most GPUs are in a long kernel, the script has asked for it.
    if not waits_s or 2 * len(event.in_kernel_s) > state.config.world_size:
        return False
    # While some rank still works, the GPU may be waiting for it by means that Keepstep does not see.
    if event.overdue_s is None and len(event.all_waits_s()) < state.config.world_size:
        return False
    # A GPU that cannot be replaced without a loss is left to the script's own timeout.
    if not can_restore(state, waits_s.keys()) or not can_replace(state, len(waits_s), now_s):
        return False
    # A kernel that is known to be long must not use up a spare each time.
    usual_s = HARMLESS_STALL_FACTOR * state.stalls.longest_harmless_s
    state.suspicions.stalled_workers = {
        number: now_s - stalled_s for number, stalled_s in waits_s.items() if stalled_s >= usual_s
    }
    state.suspicions.stalled_at_step = state.progress.published
    costs = _gpu_costs(state, event, len(waits_s))
    follows_failure = state.has_proven_failure()
    for number, stalled_s in waits_s.items():
        observation = _observe_gpu(state, stalled_s, now_s)
        if time := _due(state, f"the GPU of {state.name(number)}", observation, costs, now_s):
            why = f"its GPU has made no progress for {stalled_s:.0f} s"
            worker = state.members.workers[number]
            member_lost(
                state, worker, "suspicion", f"is considered failed: {why}", now_s, observation.since_s
            )
            state.kill(number, why)
            if not follows_failure:
                record_suspicion(state, observation, now_s, timed_out=time.is_timeout)
                state.stalls.recovered = RecoveredStall(state.incident_count, stalled_s)
    return bool(state.gone())


def _reconnect(state: JobState, event: RanksStalled, now_s: float) -> bool:
    """Start a recovery for a stall that no GPU can be blamed for, and return whether that was due."""
    # With an open incident, the ranks have been reconnected at this step already.
    if state.incident is not None or not can_restore(state, event.holding_gil_s.keys()):
        return False
    costs = _gpu_costs(state, event, state.config.world_size)
    blocked_s = _blocked_on_gpus_s(state, event)
    if event.timeout_is_fatal:
        blocked_s = max(event.all_waits_s().values(), default=0.0)
        costs = replace(costs, timeout_s=0.0)
        reason = f"the process group's timeout of {event.overdue_s:g} s has passed"
    elif event.stuck_collective and not event.in_kernel_s and blocked_s is not None:
        reason = (
            f"{event.stuck_collective} has made no progress for {blocked_s:.0f} s, although all its members "
            "have entered it"
        )
    else:
        return False
    observation = _observe_gpu(state, blocked_s, now_s)
    time = _due(state, "a collective that makes no progress", observation, costs, now_s)
    if time is not None:
        state.stalls.recovered = None
        worker = _longest_waiting(state, event)
        _report_failure(state, worker, reason, observation, now_s, timed_out=time.is_timeout)
    return time is not None


def _longest_waiting(state: JobState, event: RanksStalled) -> int:
    assert state.newest is not None
    waits_s = event.all_waits_s()
    return max(state.newest.ranks, key=lambda number: waits_s.get(number, 0.0))


def _report_failure(
    state: JobState, worker: int, reason: str, observation: Observation, now_s: float, *, timed_out: bool
) -> None:
    """Report a failure on behalf of a waiting worker, which reconnects the ranks."""
    assert state.newest is not None
    if state.incident is None and not state.config.observe:
        state.open_incident("complaint", reason, now_s, observation.since_s, None)
        record_suspicion(state, observation, now_s, timed_out=timed_out)
    report = FailureReported(
        worker=worker, generation=state.newest.number, reason=reason, first_evidence_s=observation.since_s
    )
    failure_reported(state, report, now_s)
