"""The rules of a live rank's commit points in transparent mode: its condition, and the back-off of failing captures.

`transparent/commit/` gathers their facts and acts on their results.
"""

from __future__ import annotations

import enum

MIN_PERIOD_STEPS = 8
MAX_PERIOD_STEPS = 256
CAPTURES_PER_PERIOD = 3


class RankCondition(enum.Enum):
    """How much of a commit point a rank runs. It starts as COMMITTING, and `_TRANSITIONS` lists every change."""

    # It runs all of it. If its own protection is off, it takes no snapshot, but the others need it in the barrier.
    COMMITTING = enum.auto()
    # It passes the barrier without a capture, because the self-checks of all ranks keep failing.
    PAUSED = enum.auto()
    # A barrier has told all ranks that protection ends. The update of that barrier is the last to be committed.
    ENDING = enum.auto()
    # It only counts its steps, as all ranks do. They still meet in the final barrier, at the script's end.
    COUNTING = enum.auto()
    # It only counts its steps, and enters no barrier at all, because the others would not come.
    DETACHED = enum.auto()

    @property
    def commits_steps(self) -> bool:
        """Whether the rank's updates follow a commit barrier. Once this is False, it stays so."""
        return self not in (RankCondition.COUNTING, RankCondition.DETACHED)


class CommitEvent(enum.Enum):
    """The events that can change a `RankCondition`."""

    CAPTURE_ATTEMPTED = enum.auto()
    CAPTURE_SKIPPED = enum.auto()
    END_AGREED = enum.auto()
    STEP_COUNTED = enum.auto()
    BARRIERS_ENDED = enum.auto()  # the ranks are misaligned, or the job has finished


_TRANSITIONS = {
    (RankCondition.COMMITTING, CommitEvent.CAPTURE_SKIPPED): RankCondition.PAUSED,
    (RankCondition.PAUSED, CommitEvent.CAPTURE_ATTEMPTED): RankCondition.COMMITTING,
    (RankCondition.COMMITTING, CommitEvent.END_AGREED): RankCondition.ENDING,
    (RankCondition.PAUSED, CommitEvent.END_AGREED): RankCondition.ENDING,
    (RankCondition.ENDING, CommitEvent.STEP_COUNTED): RankCondition.COUNTING,
    **{(condition, CommitEvent.BARRIERS_ENDED): RankCondition.DETACHED for condition in RankCondition},
}


def next_condition(condition: RankCondition, event: CommitEvent) -> RankCondition:
    """Return the rank's condition after `event`. An event without a transition leaves it as it is."""
    return _TRANSITIONS.get((condition, event), condition)


def backs_off(failing_steps: int) -> bool:
    """Return whether a rank's self-checks have failed for so many steps in a row that it wants to skip captures."""
    return failing_steps >= MIN_PERIOD_STEPS


def may_skip_capture(step: int, *, failing_steps: int, all_ranks_back_off: bool) -> bool:
    """Return whether a rank may skip the capture of `step`. The attempts become rarer while the failure lasts."""
    # The recovery of a rank that is still protected may need this rank's capture.
    if not (backs_off(failing_steps) and all_ranks_back_off):
        return False
    # The periods are powers of two, so that ranks with different ones still capture together.
    period = min(MAX_PERIOD_STEPS, _round_down_to_power_of_two(failing_steps))
    return step % period >= CAPTURES_PER_PERIOD


def _round_down_to_power_of_two(number: int) -> int:
    return 1 << (number.bit_length() - 1)
