"""Decide when the NCCL collectives of a node have finished or stand still, so that a rank may exit or abort.

A rank that exits or aborts during an NVLink transfer can fault its peers' GPUs. CUDA's events show when a GPU reaches
and leaves a collective, but not whether the collective moves data or waits for a peer. So the ranks pause their
launches, and a collective is taken to wait once nothing has changed on the whole node for a *quiet period*.

`worker/process/standstill.py` takes each worker's samples, and `wire/memory/standstill.py` waits.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

# With nothing on the GPU, the period only covers a launch that had begun before the pause.
IDLE_QUIET_S = 0.05
# A collective of several GB takes less, even between nodes.
QUIET_S = 1.0
# For GPU work that may lead to a collective, or hide one.
LONG_QUIET_S = 3.0
# Half of the controller's `exit_wait_s`, within which an announced exit must happen.
DEADLINE_S = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectiveActivity:
    """A worker's latest sample of its collectives. The times are on the node's monotonic clock.

    Attributes:
        changed_s: When a collective was last seen to begin or end, or when the worker was last free to launch one.
        quiet_s: The quiet period that the worker's GPU needs.
    """

    sampled_s: float
    changed_s: float
    quiet_s: float

    def is_silent(self, now_s: float) -> bool:
        """Return whether the worker has stopped sampling, as when it is stopped or a thread holds the GIL.

        It cannot launch anything either, so the work that it has queued has had the long quiet period.
        """
        return now_s - self.sampled_s >= LONG_QUIET_S


def quiet_period_s(*, is_in_collective: bool, has_other_work: bool, has_graphs: bool) -> float:
    """Return how long a worker's samples must stay the same.

    Args:
        is_in_collective: Its GPU has reached a collective that has not ended, or one may be in that state.
        has_other_work: Its GPU has unfinished work of any kind, such as kernels that precede a collective.
        has_graphs: A CUDA graph may be running. No event shows the progress of its collectives.
    """
    if has_other_work and (has_graphs or not is_in_collective):
        return LONG_QUIET_S
    return QUIET_S if is_in_collective else IDLE_QUIET_S


def is_still(activities: Sequence[CollectiveActivity], *, paused_s: float, now_s: float) -> bool:
    """Return whether the workers' collectives have finished or stand still. They were asked to pause at `paused_s`."""
    # A collective that ends on one GPU can let the next one begin on any other.
    changed_s = max((activity.changed_s for activity in activities), default=0.0)
    return all(
        activity.sampled_s >= max(paused_s, changed_s + activity.quiet_s)
        for activity in activities
        if not activity.is_silent(now_s)
    )
