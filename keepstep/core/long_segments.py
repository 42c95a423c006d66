"""`SegmentHistory`: finds the recurring long step segments of a rank, such as rollouts, and predicts the next one.

A drill proves nothing about code that it does not run, and two arbitrary steps seldom include a rollout. So each rank
reports its long segments, and `core.state.protection.segment_coverage` decides which of them a drill must repeat.

Long segments are told apart by their kind. That is a number which means the same in every process and in the ledger:
twice the number of doublings from `MIN_LONG_S` to the duration, plus one if there were more collectives than usual.
A rare segment in which the script calls a C library has `FOREIGN_KIND`, whatever its duration.
"""

from __future__ import annotations

import json
import math
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise

from keepstep.core.drill_budget import FIRST_ALLOWANCE_S
from keepstep.core.events.verification import LongSegmentShare, LongSegmentsTimed

REQUIRED_SHARE = 0.2  # of the job's time. Above it, long segments need a drill.
# A share falls between two long segments, which must not verify the job.
RELEASED_SHARE = 0.1
# Until this age, the stalls of the first drills could reach the required share by themselves.
YOUNG_JOB_S = FIRST_ALLOWANCE_S / REQUIRED_SHARE
MIN_LONG_S = 0.05
FOREIGN_KIND = 64  # the greatest kind. A segment of that length would take years.
LONG_FACTOR = 2  # times the median step
# If the first segment recurs with the required share, it has done so five durations after its end. One more
# leaves room for pauses.
FIRST_SEGMENT_WAIT_FACTOR = 1 + 1 / REQUIRED_SHARE

_MIN_ELAPSED_S = 15.0  # in a younger job, any delay would be a large share
_MEDIAN_STEPS = 64
_KEPT_STEPS = 16  # of each kind
# All times are halved at the longer of these two horizons, so that a late phase of training shows.
_HORIZON_S = 3600.0
_HORIZON_SEGMENTS = 50
_FORGOTTEN_SHARE = 0.001
_REPORTED_CHANGE = 0.02
_REVIEW_INTERVAL_S = 1.0


def are_alike(kind: int, other: int) -> bool:
    """Return whether a segment of one kind stands for the other. A duration may fall on either side of a doubling."""
    return abs(kind - other) in (0, 2)


def least_duration_s(kind: int) -> float:
    """Return the least own time of a segment of this kind. The greatest is twice as long."""
    return 0.0 if kind == FOREIGN_KIND else math.ldexp(MIN_LONG_S, kind // 2)


def _low_median(values: Iterable[float]) -> float:
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2]


@dataclass(frozen=True, slots=True, kw_only=True)
class TimedSegment:
    """The step segment that ends at commit point `step`.

    Attributes:
        step_s: The time since the previous segment ended, which includes a commit point and an update.
        duration_s: The job's time that is charged to the segment, if it is long.
        own_s: The segment's time without waits for other ranks or for a core, and without garbage collection.
        has_foreign_calls: Whether the script has called a C library through ctypes.
        is_typical: False if its time says nothing about later segments, as when it has compiled code.
    """

    step: int
    step_s: float
    duration_s: float
    own_s: float
    collectives: int = 0
    has_foreign_calls: bool = False
    is_typical: bool = True


@dataclass(slots=True)
class _Occurrences:
    total_s: float = 0.0
    steps: list[int] = field(default_factory=list)


class SegmentHistory:
    """The timings of one rank, in bounded memory. Call `add` for each segment, and `take_report` once it is committed."""

    def __init__(self) -> None:
        self._elapsed_s = 0.0
        self._first_s = 0.0  # the own time of the segment before commit point 0
        self._awaits_first = False  # whether that segment may yet turn out to recur
        self._kinds: dict[int, _Occurrences] = {}
        self._recent: deque[TimedSegment] = deque(maxlen=_MEDIAN_STEPS)
        self._was_long = False
        self._review_at_s = 0.0
        # None if the controller may hold any report of an earlier worker.
        self._reported: LongSegmentsTimed | None = LongSegmentsTimed(worker=0)

    def encode(self) -> str:
        """Return what a replacement or a resumed job needs to continue this history."""
        kinds = [[kind, round(seen.total_s, 3), seen.steps] for kind, seen in self._kinds.items()]
        return json.dumps([round(self._elapsed_s, 3), round(self._first_s, 3), self._awaits_first, kinds])

    @classmethod
    def decode(cls, text: str) -> SegmentHistory:
        """Continue from the result of `encode`. The text is empty in the records of releases up to 0.4.0."""
        history = cls()
        history._reported = None
        if text:
            history._elapsed_s, history._first_s, history._awaits_first, kinds = json.loads(text)
            history._kinds = {kind: _Occurrences(total_s, steps) for kind, total_s, steps in kinds}
        return history

    def add(self, segment: TimedSegment) -> int | None:
        """Count a segment, and return its kind if it is long."""
        if segment.step == 0:
            self._first_s = segment.own_s
            if segment.has_foreign_calls:
                self._kinds[FOREIGN_KIND] = _Occurrences(steps=[0])
            self._awaits_first = segment.is_typical and segment.own_s > REQUIRED_SHARE * _MIN_ELAPSED_S
            return None
        self._elapsed_s += segment.step_s
        if self._elapsed_s > FIRST_SEGMENT_WAIT_FACTOR * self._first_s:
            self._awaits_first = False
        if self._elapsed_s > _HORIZON_S and not self._awaits_first:
            self._halve_if_due()
        if not segment.is_typical:
            return None
        kind = self._kind_of(segment)
        # An unbroken run of long segments is a new pace, which the median has yet to follow.
        if kind is not None and not self._continues_run(segment):
            seen = self._kinds.setdefault(kind, _Occurrences())
            seen.total_s += segment.duration_s
            if kind == FOREIGN_KIND and seen.steps:  # the steps since the last one have used its results
                usual_s = _low_median(recent.step_s for recent in self._recent)
                seen.total_s += (segment.step - seen.steps[-1] - 1) * usual_s
            seen.steps = [*seen.steps, segment.step][-_KEPT_STEPS:]
            self._review_at_s = 0.0
        self._was_long = kind is not None
        self._recent.append(segment)
        return kind

    def _continues_run(self, segment: TimedSegment) -> bool:
        return self._was_long and segment.own_s < LONG_FACTOR * self._recent[-1].own_s

    def _is_long(self, own_s: float) -> bool:
        if own_s < MIN_LONG_S or not self._recent:
            return False
        # Snapshots and waits may take most of a step, and do not grow with the segment.
        usual_step_s = _low_median(recent.step_s for recent in self._recent)
        extra_s = own_s - _low_median(recent.own_s for recent in self._recent)
        return usual_step_s + extra_s >= LONG_FACTOR * usual_step_s

    def _are_foreign_calls_rare(self) -> bool:
        return 2 * sum(recent.has_foreign_calls for recent in self._recent) < len(self._recent)

    def _kind_of(self, segment: TimedSegment) -> int | None:
        if segment.has_foreign_calls and self._are_foreign_calls_rare():
            return FOREIGN_KIND
        if not self._is_long(segment.own_s):
            return None
        communicates = segment.collectives > _low_median(recent.collectives for recent in self._recent)
        return 2 * int(math.log2(segment.own_s / MIN_LONG_S)) + communicates

    def _halve_if_due(self) -> None:
        if self._elapsed_s < _HORIZON_SEGMENTS * max(map(least_duration_s, self._kinds), default=0.0):
            return
        self._elapsed_s /= 2
        self._review_at_s = 0.0
        for kind, seen in list(self._kinds.items()):
            seen.total_s /= 2
            if seen.total_s < _FORGOTTEN_SHARE * self._elapsed_s:
                del self._kinds[kind]

    def is_evidence(self, kind: int) -> bool:
        """Return whether a drill can learn something from the segment of this kind that has just been added.

        A warm-up runs the first rollout, and so leaves a simulator in the very state that the second one needs.
        """
        return sum(step > 0 for step in self._steps_like(kind)) > 1

    def _steps_like(self, kind: int) -> list[int]:
        """Return the latest steps with such a segment. The first segment counts if it was long enough to hold one."""
        steps = [step for other, seen in self._kinds.items() if are_alike(kind, other) for step in seen.steps]
        if len(steps) == 1 and kind != FOREIGN_KIND and self._first_s >= least_duration_s(kind) / 2:
            steps.append(0)
        return sorted(steps)[-_KEPT_STEPS:]

    def _shares(self) -> tuple[LongSegmentShare, ...]:
        elapsed_s = max(self._elapsed_s, _MIN_ELAPSED_S)
        return tuple(
            LongSegmentShare(kind=kind, share=seen.total_s / elapsed_s, step=seen.steps[-1])
            for kind, seen in self._kinds.items()
            if len(self._steps_like(kind)) > 1
        )

    def take_report(self, worker: int) -> LongSegmentsTimed | None:
        """Return a report if the controller's last one is out of date. A steady job soon sends none."""
        if self._elapsed_s < self._review_at_s:
            return None
        self._review_at_s = self._elapsed_s + _REVIEW_INTERVAL_S
        awaits_first = self._awaits_first and (not self._recent or self._is_long(self._first_s))
        report = LongSegmentsTimed(
            worker=worker,
            elapsed_s=self._elapsed_s,
            shares=self._shares(),
            first_segment_s=self._first_s if awaits_first else 0.0,
        )
        if self._reported is not None and not _differs(self._reported, report):
            return None
        self._reported = report
        return report

    def expected_steps(self, kind: int, misses: int) -> range | None:
        """Return the steps of which one should have the next such segment, or None if these no longer matter.

        A recording goes on until it has the segment, so it first starts at the shortest recent interval. If that
        has been too early for its limits, it tries the intervals in the order of their frequency.

        Args:
            misses: How many recordings have ended without the segment.
        """
        steps = self._steps_like(kind)
        if len(steps) < 2 or sum(found.share for found in self._shares()) <= RELEASED_SHARE:
            return None
        intervals = Counter(later - earlier for earlier, later in pairwise(steps))
        choices = [min(intervals), *(interval for interval, _ in intervals.most_common())]
        return range(steps[-1] + choices[misses % len(choices)], steps[-1] + 2 * max(intervals) + 1)


def _differs(old: LongSegmentsTimed, new: LongSegmentsTimed) -> bool:
    """Return whether the controller might decide otherwise with the new report."""
    if old.first_segment_s != new.first_segment_s:
        return True
    before = {found.kind: found.share for found in old.shares}
    after = {found.kind: found.share for found in new.shares}
    old_total = sum(before.values())
    new_total = sum(after.values())
    if max(old_total, new_total) <= RELEASED_SHARE:
        return False
    # The controller discounts the drills' stalls, by less as the job gets older.
    has_aged = old.elapsed_s < min(YOUNG_JOB_S, new.elapsed_s / 1.5)
    change = sum(abs(before.get(kind, 0.0) - after.get(kind, 0.0)) for kind in before | after)
    return has_aged or change >= _REPORTED_CHANGE or old_total <= REQUIRED_SHARE < new_total
