"""Diagnose ranks that disagree on the number of training steps.

Elapsed time is never evidence here. A mismatch is reported only when it has deadlocked the job or cut a rank's
training short, so a slow rank cannot cause a false alarm.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from keepstep.core.detection.desync import BARRIER_PHASE, RankView, name_ranks, wait_graph
from keepstep.core.state.membership import Worker

ADVICE = (
    "Every rank must run the same number of steps: use the same until=, loaders of equal length "
    "(DistributedSampler), and break on all ranks at the same step."
)
_UNCAUGHT_EXCEPTION_STATUS = 1


def diagnose_deadlock(views: Sequence[RankView]) -> str | None:
    """Return an error message if the first ranks to leave the loop are deadlocked with ranks that continued."""
    exits = {view.rank: view.loop_exit_step for view in views if view.loop_exit_step is not None}
    if not exits or any(view.died for view in views):
        return None
    step = min(exits.values())
    left = {view.rank: view for view in views if view.loop_exit_step == step}
    waits = wait_graph(views)

    def is_deadlocked(view: RankView) -> bool:
        blockers = (left.keys() & waits.get(view.rank, ())) | _unanswered_peers(view, left)
        return any(view.rank in waits.get(rank, ()) for rank in blockers)

    continued = [view for view in views if view.rank not in left and view.step >= step]
    blocked = sorted(view.rank for view in continued if is_deadlocked(view))
    return _message(sorted(left), step, blocked) if blocked else None


def diagnose_truncation(workers: Sequence[Worker], final_step: int) -> str | None:
    """Return an error message if the end of the job interrupted ranks that were still training.

    This happens when steps contain no collective, so nothing deadlocks.

    Args:
        workers: The exited worker of each rank, in rank order.
        final_step: Steps committed by the first rank that finished.
    """
    left = [rank for rank, worker in enumerate(workers) if worker.finished]
    interrupted = [
        rank
        for rank, worker in enumerate(workers)
        if worker.released
        and not worker.finished
        and worker.status == _UNCAUGHT_EXCEPTION_STATUS
        and worker.phase == "WAITING"
        and worker.step > final_step
    ]
    return _message(left, final_step, interrupted) if left and interrupted else None


def _unanswered_peers(view: RankView, left: Mapping[int, RankView]) -> set[int]:
    """Return the ranks in the final commit barrier with which `view` has a pending send or receive."""
    pending = {
        (group.identity, call.peer)
        for group in view.groups
        for call in group.calls[-1:]
        if call.open and call.peer is not None
    }
    if not pending:
        return set()
    return {
        other.rank
        for other in left.values()
        if other.phase == BARRIER_PHASE
        and any((group.identity, group.group_rank) in pending for group in other.groups)
    }


def _message(left: Sequence[int], step: int, continued: Sequence[int]) -> str:
    return (
        f"ranks disagree on the number of steps: {name_ranks(left)} left the loop at step {step}, "
        f"but {name_ranks(continued)} continued. {ADVICE}"
    )
