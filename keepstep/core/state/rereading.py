"""State of the rereading of data after a restore. The rules are in `keepstep.core.job.rereading`."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

from keepstep.core.events import RereadingEstimated, RereadingProgressed


class RunningRereading(NamedTuple):
    """A worker's latest report, and when it arrived."""

    rank: int
    report: RereadingProgressed
    progress_s: float

    @property
    def left_s(self) -> float | None:
        """The time that the rest takes at the pace so far, or None before the first batch."""
        report = self.report
        return report.seconds * (report.total - report.done) / report.done if report.done else None


@dataclass(slots=True, kw_only=True)
class Rereadings:
    """What the ranks would have to read again, and what they are reading again. Workers repeat it to a later controller.

    Attributes:
        needed: By worker, its latest estimate. That of a worker which no longer runs a rank may remain.
        running: By worker, in the order of their last progress.
        rank_progress_s: When a rereading that the ranks wait for has last advanced or ended.
        warned_s: The estimate of the last warning.
        logged_s: When the progress was last logged, or None if that of the running rereadings has not been.
    """

    needed: dict[int, RereadingEstimated] = field(default_factory=dict)
    running: dict[int, RunningRereading] = field(default_factory=dict)
    rank_progress_s: float = -math.inf
    warned_s: float = 0.0
    logged_s: float | None = None
