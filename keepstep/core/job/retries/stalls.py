"""Act on ranks that stand still in native code: behind a GPU that has stopped, or with the GIL held.

A long computation can look the same. So a stall starts a recovery only if that loses no step, and only once per step.
One that ends by itself raises the limit.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from keepstep.core.detection.hangs import HangConfig
from keepstep.core.events import FailureReported, RanksStalled
from keepstep.core.job.failures.worker_loss import member_lost
from keepstep.core.job.progress import failure_reported
from keepstep.core.job.protection.copies import has_state
from keepstep.core.job.restarts_in_place import can_replace, can_restore, kill_to_restart
from keepstep.core.job.scheduling.node_groups import count_slot_failure
from keepstep.core.state.incident import STALL
from keepstep.core.state.job_state import JobState
from keepstep.core.timeouts import RULES, Workload

HARMLESS_STALL_FACTOR = 2.0
LAST_COPY_FACTOR = 2.0  # a rollback costs more than a longer wait


def ranks_stalled(state: JobState, event: RanksStalled, now_s: float) -> None:
    """Free a recovery from blocked survivors, or start one."""
    newest = state.newest
    if newest is None or event.generation != newest.number or state.lifecycle.restarting:
        return
    if state.phase.is_past_training or state.checkpoints.last:
        return
    # After the vote, a survivor's long call holds up nothing but the script itself.
    awaits_votes = (
        not (newest.fresh or state.moves.pending) and state.progress.last_plan_generation != newest.number
    )
    if state.incident is not None and awaits_votes:
        _end_blocked_survivors(state, event, now_s)
    if state.gone() or state.recovery.failure_report is not None or state.config.hang_timeout_s == 0:
        return
    watched_s = event.all_waits_s() if event.stuck_collective else dict(event.in_kernel_s)
    is_outdated = _may_predate_last_step(state, watched_s)
    _learn_harmless_stalls(state, watched_s)
    if is_outdated:
        return
    may_recover = state.progress.setup_over and state.stalls.recovered_step != state.committed_steps()
    if may_recover and (_replace_stalled_gpus(state, event, now_s) or _reconnect(state, event, now_s)):
        assert state.incident is not None
        state.incident.evidence[STALL] = {"running_s": event.running_s}
        state.stalls.recovered_step = state.committed_steps()
        state.stalls.watched_s = {}
    elif _is_blocked_on_gpus(state, event, limit_s := _hang_limit_s(state)):
        reason = f"all ranks are blocked, and a GPU made no progress for {limit_s:g} s"
        _report_failure(state, event, reason, now_s)


# ---- limits --------------------------------------------------------------------------------------


def _stall_timeout_s(state: JobState) -> float:
    workload = Workload(step_s=state.moves.step_timer.step_s)
    return state.config.stall_timeout_s or RULES["stall"].timeout_s(workload)


def _hang_limit_s(state: JobState) -> float:
    defaults = HangConfig()
    scaled_s = defaults.pace_factor * state.moves.step_timer.step_s
    return state.config.hang_timeout_s or max(defaults.floor_s, scaled_s)


def _gpu_limit_s(state: JobState, event: RanksStalled) -> float:
    limit_s = max(_stall_timeout_s(state), HARMLESS_STALL_FACTOR * state.stalls.longest_harmless_s)
    # A GPU that has stood still for most of a group's timeout is the reason why that has passed.
    return min(limit_s, _hang_limit_s(state), (event.overdue_s or math.inf) / 2)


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


def _members_past(state: JobState, waits_s: Mapping[int, float], limit_s: float) -> list[int]:
    """Return the live members that have waited for at least `limit_s`."""
    return [
        number
        for number, waited_s in sorted(waits_s.items())
        if waited_s >= limit_s and state.is_member(number) and state.members.workers[number].active
    ]


def _is_blocked_on_gpus(state: JobState, event: RanksStalled, limit_s: float) -> bool:
    """Return whether all ranks have waited for `limit_s`, and some of them for their GPU."""
    # A rank that holds the GIL cannot say what it waits for.
    waits_for_gpu = bool(event.in_kernel_s or event.in_collective_s or event.stuck_collective)
    return (
        waits_for_gpu and len(_members_past(state, event.all_waits_s(), limit_s)) >= state.config.world_size
    )


# ---- actions -------------------------------------------------------------------------------------


def _end_blocked_survivors(state: JobState, event: RanksStalled, now_s: float) -> None:
    """End the survivors that cannot take part in the recovery, because none of their threads gets the GIL."""
    limit_s = _stall_timeout_s(state)
    for number in _members_past(state, event.holding_gil_s, limit_s):
        if not has_state(state, number):
            continue  # a warm-up has no peers that it could be waiting for
        blocked_s = event.holding_gil_s[number]
        text = f"has been blocked in native code for {blocked_s:.0f} s, and cannot join the recovery"
        if can_restore(state, {number}) or (state.has_checkpoint and blocked_s >= LAST_COPY_FACTOR * limit_s):
            kill_to_restart(state, state.members.workers[number], text, now_s)
        elif number not in state.stalls.awaited:
            state.stalls.awaited.add(number)
            state.log(f"{state.name(number)} {text}. It holds the only copy of its state: waiting", "warning")


def _replace_stalled_gpus(state: JobState, event: RanksStalled, now_s: float) -> bool:
    """Replace the workers whose GPUs stand still outside any collective, and return whether there were any."""
    stalled = _members_past(state, event.in_kernel_s, _gpu_limit_s(state, event))
    # If most GPUs are in a long kernel, the script has asked for it.
    if not stalled or 2 * len(event.in_kernel_s) > state.config.world_size:
        return False
    # While some rank still works, the GPU may be waiting for it by means that Keepstep does not see.
    if event.overdue_s is None and len(event.all_waits_s()) < state.config.world_size:
        return False
    if not can_restore(state, set(stalled)) or not can_replace(state, len(stalled), now_s):
        return False
    for number in stalled:
        worker = state.members.workers[number]
        stalled_s = event.in_kernel_s[number]
        why = f"a kernel is stuck: its GPU has made no progress for {stalled_s:.0f} s"
        count_slot_failure(state, worker, now_s, conclusive=True)
        member_lost(state, worker, "hardware", f"is considered failed ({why})", now_s, now_s - stalled_s)
        state.kill(number, why)
    return True


def _reconnect(state: JobState, event: RanksStalled, now_s: float) -> bool:
    """Start a recovery for a stall that no GPU can be blamed for, and return whether that was due."""
    limit_s = _gpu_limit_s(state, event)
    if event.timeout_is_fatal:
        reason = f"the process group's timeout of {event.overdue_s:g} s has passed"
    elif event.stuck_collective and not event.in_kernel_s and _is_blocked_on_gpus(state, event, limit_s):
        reason = (
            f"{event.stuck_collective} has made no progress for {limit_s:.0f} s, although all its members "
            "have entered it"
        )
    else:
        return False
    # With an open incident, the ranks have been reconnected at this step already.
    if state.incident is not None or not can_restore(state, event.holding_gil_s.keys()):
        return False
    failed_s = _report_failure(state, event, reason, now_s)
    state.open_incident("complaint", reason, now_s, failed_s, None)
    return True


def _report_failure(state: JobState, event: RanksStalled, reason: str, now_s: float) -> float:
    """Report a failure on behalf of the worker that has waited longest, and return when its wait began."""
    assert state.newest is not None
    waits_s = event.all_waits_s()
    worker = max(state.newest.ranks, key=lambda number: waits_s.get(number, 0.0))
    failed_s = now_s - waits_s.get(worker, 0.0)
    report = FailureReported(
        worker=worker, generation=event.generation, reason=reason, first_evidence_s=failed_s
    )
    failure_reported(state, report, now_s)
    return failed_s
