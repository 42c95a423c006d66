"""`SegmentCoverage`: which recurring long step segments still need a drill. Ranks find them with `core.long_segments`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from keepstep.core.drill_budget import FIRST_ALLOWANCE_S
from keepstep.core.events.verification import LongSegmentsTimed
from keepstep.core.long_segments import (
    FIRST_SEGMENT_WAIT_FACTOR,
    FOREIGN_KIND,
    RELEASED_SHARE,
    REQUIRED_SHARE,
    YOUNG_JOB_S,
    are_alike,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class UndrilledSegments:
    """Long segments of `rank` that take `share` of the time. Most of that goes to `kind`, as seen at `step`."""

    rank: int
    share: float
    kind: int
    step: int

    def describe(self) -> str:
        """Name the segments for the status."""
        if self.kind == FOREIGN_KIND:
            return (
                f"the recurring steps in which rank {self.rank} calls a C library, such as step {self.step}"
            )
        return (
            f"the recurring long steps of rank {self.rank}, such as step {self.step}, "
            f"which take {self.share:.0%} of the job's time"
        )


@dataclass(slots=True, kw_only=True)
class SegmentCoverage:
    """The long segments of a job. One drill stands for all ranks of a kind, which is named by its first rank.

    Attributes:
        reports: Rank -> its latest report. Agents resend these to a new controller.
        repeated: First rank -> the kinds of segment that drills have repeated bit for bit.
        undrilled: First rank -> the segments that keep the job unverified.
        first_segments_s: Rank -> the duration of its first segment, while that may yet turn out to recur.
        attempts: How many drills in a row have failed to repeat the segment at which they were aimed.
        skipped: Why the latest of them did.
        next_drill_s: The earliest time for the next one.
    """

    reports: dict[int, LongSegmentsTimed] = field(default_factory=dict)
    repeated: dict[int, set[int]] = field(default_factory=dict)
    undrilled: dict[int, UndrilledSegments] = field(default_factory=dict)
    first_segments_s: dict[int, float] = field(default_factory=dict)
    attempts: int = 0
    skipped: str = ""
    next_drill_s: float = 0.0

    def record_pass(self, first_rank: int, kinds: Iterable[int]) -> None:
        """Count the long segments of a drill that has passed. Call `review` for all ranks afterwards."""
        self.repeated.setdefault(first_rank, set()).update(kinds)
        if first_rank in self.undrilled and self.is_repeated(first_rank, self.undrilled[first_rank].kind):
            del self.undrilled[first_rank]

    def is_repeated(self, first_rank: int, kind: int) -> bool:
        """Return whether a drill has repeated such a segment on such a rank."""
        return any(are_alike(kind, other) for other in self.repeated.get(first_rank, ()))

    def review(self, rank: int, first_rank: int, stalled_s: float) -> None:
        """Decide on a rank's latest report, unless another rank of its kind waits for a drill.

        Args:
            stalled_s: The stalls of all drills. A rank that waits for them on its GPU takes them for its own time.
        """
        known = self.undrilled.get(first_rank)
        if known is not None and known.rank != rank:
            return
        report = self.reports[rank]
        left = [found for found in report.shares if not self.is_repeated(first_rank, found.kind)]
        share = sum(found.share for found in left)
        limit = REQUIRED_SHARE if known is None else RELEASED_SHARE
        if known is None and 0 < report.elapsed_s < YOUNG_JOB_S:
            limit += min(max(stalled_s, 0.0), FIRST_ALLOWANCE_S) / report.elapsed_s
        if share <= limit:
            self.undrilled.pop(first_rank, None)
            return
        largest = max(left, key=lambda found: found.share)
        # Each change is a note in the ledger, so two kinds with about equal shares must not take turns.
        if known is None or not any(
            found.kind == known.kind and found.share > largest.share / 2 for found in left
        ):
            self.undrilled[first_rank] = UndrilledSegments(
                rank=rank, share=share, kind=largest.kind, step=largest.step
            )

    def target(self) -> UndrilledSegments | None:
        """Return the segments for the next drill. A rank whose drills have no result must not hold up the others."""
        first_ranks = sorted(self.undrilled)
        return self.undrilled[first_ranks[self.attempts % len(first_ranks)]] if first_ranks else None

    def why_unverified(self, wait_reason: str | None = None) -> str | None:
        """Return why the drills that have passed do not verify the job, or None."""
        if self.undrilled:
            why = "; ".join(filter(None, [self.skipped, wait_reason]))
            segments = self.undrilled[min(self.undrilled)].describe()
            return f"no drill has passed yet for {segments} ({why or 'an idle spare will repeat one'})"
        if self.first_segments_s:
            rank, duration_s = next(iter(self.first_segments_s.items()))
            return (
                f"no drill has passed yet for a step as long as the first of rank {rank}, which took "
                f"{duration_s:.0f} s and may recur, as a rollout does (none is needed unless it recurs in the first "
                f"{FIRST_SEGMENT_WAIT_FACTOR * duration_s:.0f} s of training)"
            )
        return None
