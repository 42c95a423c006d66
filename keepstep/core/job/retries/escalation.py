"""Choose the next step when generations keep failing although no worker has died.

The steps are: reconnect, restart the reporting worker in place, restart the others in place, and restart all ranks.
None of the first three cures an error in Keepstep's own restore, so its second occurrence skips them.
"""

from __future__ import annotations

from keepstep.core.events import RestoreFailed
from keepstep.core.job.restarts_in_place import can_restore, has_donor, kill_to_restart, restore_failed
from keepstep.core.state.job_state import JobState
from keepstep.core.state.recovery import FailureReport

# A generation that fails sooner has met an error, such as a store that is restarting. Another attempt is cheap then.
SHORTEST_TIMEOUT_S = 10.0
MAX_TIMEOUTS = 3
MAX_SAME_ERRORS = 2


def count_failed_generation(state: JobState, now_s: float) -> None:
    """Count a failure report that no death explains. The incident must be open."""
    assert state.incident is not None
    announced_s = state.incident.announced_s
    has_timed_out = announced_s is not None and now_s - announced_s >= SHORTEST_TIMEOUT_S
    assert state.newest is not None
    has_run_script = state.newest.fresh or state.progress.last_plan_generation == state.newest.number
    if announced_s is not None and not has_run_script:
        state.incident.idle_s += now_s - announced_s
    if has_timed_out and state.suspicions.silent is not None:
        return  # it lacked a silent rank, and the wait for that one has its own limit
    state.failed_generations.count += 1
    state.failed_generations.timed_out += has_timed_out


def count_own_error(state: JobState, report: FailureReport) -> bool:
    """Count a report of an error in Keepstep's restore. Returns whether that error has ended enough generations."""
    errors = state.failed_generations.own_errors
    if report.is_own_error:
        errors[report.reason] += 1
    return errors[report.reason] >= MAX_SAME_ERRORS


def abandon_restore(state: JobState, report: FailureReport, now_s: float) -> bool:
    """Treat the reporter as a worker that cannot restore its rank. Returns False if all ranks must restart instead.

    A migration's source then keeps the rank. Otherwise, a transparent job rolls back without saving first, because
    the new checkpoint would need the same restore.
    """
    rank = state.member_ranks[report.worker]
    if not (state.transparent or has_donor(state, rank)):
        return False
    restore_failed(
        state, RestoreFailed(worker=report.worker, rank=rank, reason=f"{report.reason}, twice"), now_s
    )
    return True


def may_reconnect(state: JobState) -> bool:
    """Return whether the same workers get another generation."""
    failed = state.failed_generations
    return failed.count <= state.config.same_map_limit and failed.timed_out < MAX_TIMEOUTS


def restart_in_place(state: JobState, reporter: int, now_s: float) -> bool:
    """Restart the next suspects whose state exists elsewhere. Returns False if none are left.

    A broken worker reports its own error. If restarting it does not help, it was waiting for another one.
    """
    assert state.newest is not None and state.incident is not None
    failed = state.failed_generations
    restarted = set(state.incident.restarted_in_place)
    # The last holder of a shard stays, which should be one that is known to respond, or else a new one.
    everyone = sorted(
        state.newest.ranks, key=lambda number: (number == reporter, state.member_ranks[number] in restarted)
    )
    for suspects in ([reporter], everyone)[failed.restarts :]:
        failed.restarts += 1
        for number in suspects:
            if can_restore(state, {number}):
                text = f"has not resumed training in {failed.count - 1} generations"
                kill_to_restart(state, state.members.workers[number], text, now_s)
        if state.gone():
            return True
    return False
