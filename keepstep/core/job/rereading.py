"""Show the data that a restore has to read again to reach a rank's position, in transparent mode.

Ranks estimate it while they train, and a worker reports its progress while it reads. Each limits its own rate by the
job's size, and an event costs no work per rank. `suspicions/timeouts.py` has the deadlines that progress extends.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from keepstep.core.events import RereadingEstimated, RereadingProgressed
from keepstep.core.state.job_state import JobState
from keepstep.core.state.rereading import RunningRereading
from keepstep.core.text import counted, span

WARN_ABOVE_S = 180.0
WARN_AGAIN_FACTOR = 10.0
LOG_AFTER_S = 3.0  # most restores repeat only a few batches
# A rereading may take a day, so the pause between its lines is a share of its duration.
MIN_LOG_PAUSE_S = 10.0
MAX_LOG_PAUSE_S = 600.0
LOG_PAUSE_SHARE = 0.2
_ADVICE = "Keep the dataset's changing state small and in Python objects, or use shorter epochs or files"


def rereading_estimated(state: JobState, event: RereadingEstimated) -> None:
    """Record a rank's estimate, and warn when the job's first exceeds a few minutes."""
    rereadings = state.rereadings
    rereadings.needed.pop(event.worker, None)
    if not event.seconds or not state.is_member(event.worker):
        return
    rereadings.needed[event.worker] = event
    if event.seconds > max(WARN_ABOVE_S, WARN_AGAIN_FACTOR * rereadings.warned_s):
        rereadings.warned_s = event.seconds
        state.log(describe_needed(_needed_body(state, event)), "warning")


def rereading_progressed(state: JobState, event: RereadingProgressed, now_s: float) -> None:
    """Record that a rereading has begun, advanced or ended, and log that now and then."""
    rereadings = state.rereadings
    earlier = rereadings.running.get(event.worker)
    # A report that is resent after a reconnect is no progress.
    if event.is_over if earlier is None else earlier.report == event:
        return
    is_member = state.is_member(event.worker)
    rank = state.member_ranks[event.worker] if is_member else state.moves.targets().get(event.worker)
    rereadings.running.pop(event.worker, None)
    if rank is None or not state.members.workers[event.worker].active:
        return
    if is_member:
        rereadings.rank_progress_s = now_s
    if not event.is_over:
        rereadings.running[event.worker] = RunningRereading(rank, event, now_s)
        _log_progress(state, event, now_s)
    elif rereadings.logged_s is not None and longest_standstill(state) is None:
        rereadings.logged_s = None
        outcome = "has read" if event.done >= event.total else "has stopped reading"
        state.log(
            f"{_reader(state, event.worker, rank)} {outcome} {event.source} after {span(event.seconds)}"
        )


def _log_progress(state: JobState, event: RereadingProgressed, now_s: float) -> None:
    rereadings = state.rereadings
    pause_s = min(max(MIN_LOG_PAUSE_S, LOG_PAUSE_SHARE * event.seconds), MAX_LOG_PAUSE_S)
    is_due = rereadings.logged_s is None or now_s >= rereadings.logged_s + pause_s
    if is_due and event.seconds >= LOG_AFTER_S and (progress := progress_status(state)):
        rereadings.logged_s = now_s
        state.log(describe_progress(progress))


def longest_standstill(state: JobState) -> RunningRereading | None:
    """Return the running rereading whose last progress is the oldest. Forgets those of lost workers on the way."""
    running = state.rereadings.running
    while running:
        worker, rereading = next(iter(running.items()))
        if state.members.workers[worker].active:
            return rereading
        del running[worker]
    return None


# ---- the status ----------------------------------------------------------------------------------


def needed_status(state: JobState) -> dict[str, Any] | None:
    """Describe the longest rereading that a recovery would need now."""
    estimates = [event for worker, event in state.rereadings.needed.items() if state.is_member(worker)]
    if not estimates or state.phase.is_past_training:
        return None
    return _needed_body(state, max(estimates, key=lambda event: event.seconds))


def _needed_body(state: JobState, event: RereadingEstimated) -> dict[str, Any]:
    return {
        "rank": state.member_ranks[event.worker],
        "source": event.source,
        "seconds": event.seconds,
        "is_long": event.seconds > WARN_ABOVE_S,
        "reason": event.reason or None,
    }


def progress_status(state: JobState) -> dict[str, Any] | None:
    """Describe the running rereading that has the most time left, preferring those that the ranks wait for."""
    workers = state.members.workers
    running = [rereading for worker, rereading in state.rereadings.running.items() if workers[worker].active]
    if not running or state.phase.is_past_training:
        return None
    slowest = max(
        running, key=lambda rereading: (state.is_member(rereading.report.worker), rereading.left_s or 0.0)
    )
    report = slowest.report
    return {
        "rank": slowest.rank,
        "worker": report.worker,
        "source": report.source,
        "done": report.done,
        "total": report.total,
        "elapsed_s": report.seconds,
        "left_s": slowest.left_s,
        "is_ahead": not state.is_member(report.worker),
        "others": len(running) - 1,
    }


def describe_needed(needed: Mapping[str, Any]) -> str:
    """Format a result of `needed_status`."""
    line = (
        f"a recovery of rank {needed['rank']} would now spend about {span(needed['seconds'])} on reading "
        f"{needed['source']} again"
    )
    if needed["reason"]:
        line += f", because {needed['reason'].rstrip('.')}"
    return f"{line}. {_ADVICE}" if needed["is_long"] else line


def describe_progress(progress: Mapping[str, Any]) -> str:
    """Format a result of `progress_status`."""
    reader = _name_reader(progress["worker"], progress["rank"], is_ahead=progress["is_ahead"])
    percent = 100 * progress["done"] // max(1, progress["total"])
    line = f"{reader} is reading {progress['source']} up to its position: {percent}%"
    line += f" after {span(progress['elapsed_s'])}"
    if progress["left_s"] is not None:
        line += f", about {span(progress['left_s'])} left"
    return f"{line} (and {counted(progress['others'], 'other worker')})" if progress["others"] else line


def _reader(state: JobState, worker: int, rank: int) -> str:
    return _name_reader(worker, rank, is_ahead=not state.is_member(worker))


def _name_reader(worker: int, rank: int, *, is_ahead: bool) -> str:
    return f"worker {worker}, the target of rank {rank}," if is_ahead else f"rank {rank}"
