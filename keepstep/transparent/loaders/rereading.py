"""Measures the data that a restore reads again: what it would take now, and how far a running one has got.

Every kind of source gives an estimate when it is captured, and shows a `Meter` while it moves to its position. The
controller turns both into the status, the warning and the deadlines (`core/job/rereading.py`).

Threads: only the training thread of a process that has called `report_to` reports anything.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from keepstep.core.events import Event, RereadingEstimated, RereadingProgressed
from keepstep.errors import KeepstepError

MIN_REPORTED_S = 2.0
REPORTED_CHANGE = 0.1  # of the last reported estimate
MIN_PAUSE_S = 1.0
# The pauses between a rank's reports grow with the job, so that all ranks together stay below these rates.
ESTIMATES_PER_S = 20
PROGRESS_REPORTS_PER_S = 200
MAX_REASON_CHARS = 500
FINISHED_WITHIN_S = 10.0  # a reading that is this close to its end is not interrupted


class Rereading(NamedTuple):
    """How long a restore of one source would read.

    Attributes:
        source: Its name, as in "the DataLoader of Corpus".
        reason: Why no later state of it is saved, if there is more to that than the cost.
        is_parallel: It reads in other processes, so other sources do not wait for it.
    """

    seconds: float
    source: str
    reason: str = ""
    is_parallel: bool = False


class Pace:
    """The mean time that a source has taken for a batch, an example or a row."""

    __slots__ = ("_spent_s", "items")

    def __init__(self) -> None:
        self.items = 0
        self._spent_s = 0.0

    def add(self, started_s: float, items: int = 1) -> None:
        """Count the items that were read since a reading of `time.monotonic`."""
        self.items += items
        self._spent_s += time.monotonic() - started_s

    def seconds_for(self, items: int) -> float:
        return self._spent_s * items / self.items if self.items else 0.0


@dataclass(slots=True, kw_only=True)
class _Reporter:
    """The state of this worker's reports. `reported_s` is the estimate that the controller has."""

    send: Callable[[Event], object]
    worker: int
    pid: int
    progress_pause_s: float
    estimate_pause_s: float
    next_estimate_s: float
    reported_s: float = 0.0
    is_metering: bool = False


_reporter: _Reporter | None = None
_interruption: tuple[int, Callable[[], bool]] | None = None  # with the process that it applies to
_estimates: dict[int, Rereading] = {}  # of the last capture, by the source's address


def report_to(send: Callable[[Event], object], *, worker: int, rank: int, world_size: int) -> None:
    """Send the estimates and the progress of this process from now on, but not those of its forks."""
    global _reporter
    estimate_pause_s = max(MIN_PAUSE_S, world_size / ESTIMATES_PER_S)
    _reporter = _Reporter(
        send=send,
        worker=worker,
        pid=os.getpid(),
        progress_pause_s=max(MIN_PAUSE_S, world_size / PROGRESS_REPORTS_PER_S),
        estimate_pause_s=estimate_pause_s,
        next_estimate_s=time.monotonic() + estimate_pause_s * rank / world_size,  # the ranks take turns
    )


def _own_reporter() -> _Reporter | None:
    return _reporter if _reporter is not None and _reporter.pid == os.getpid() else None


# ---- estimates -----------------------------------------------------------------------------------


def note(source: object, estimate: Rereading | None) -> None:
    """Count a source that is being captured. So only those count which a restore would start again."""
    if estimate is not None and _own_reporter() is not None:
        _estimates[id(source)] = estimate


def forget_estimates() -> None:
    _estimates.clear()


def take_estimate_s() -> float:
    """After a capture: return how long its restore would read, and tell the controller if that is due."""
    estimates = list(_estimates.values())
    _estimates.clear()
    seconds = max(
        max([estimate.seconds for estimate in estimates], default=0.0),
        sum([estimate.seconds for estimate in estimates if not estimate.is_parallel]),
    )
    if (reporter := _reporter) is not None and (now_s := time.monotonic()) >= reporter.next_estimate_s:
        # Whole pauses keep the turns of the ranks.
        pauses = 1 + (now_s - reporter.next_estimate_s) // reporter.estimate_pause_s
        reporter.next_estimate_s += pauses * reporter.estimate_pause_s
        longest = max(estimates, default=Rereading(0.0, ""))
        _report_estimate(reporter, longest._replace(seconds=seconds if seconds >= MIN_REPORTED_S else 0.0))
    return seconds


def withdraw_estimate() -> None:
    """Call when snapshots end for good, because no recovery follows."""
    if _reporter is not None:
        _report_estimate(_reporter, Rereading(0.0, ""))


def _report_estimate(reporter: _Reporter, estimate: Rereading) -> None:
    if abs(estimate.seconds - reporter.reported_s) > REPORTED_CHANGE * reporter.reported_s:
        reporter.reported_s = estimate.seconds
        reporter.send(
            RereadingEstimated(
                worker=reporter.worker,
                seconds=estimate.seconds,
                source=estimate.source,
                reason=estimate.reason[:MAX_REASON_CHARS],
            )
        )


# ---- progress ------------------------------------------------------------------------------------


class RereadingInterruptedError(KeepstepError):
    """The job needs the process that is reading ahead."""


@contextlib.contextmanager
def interrupted_if(condition: Callable[[], bool]) -> Iterator[None]:
    """Let `Meter.show` raise RereadingInterruptedError within this block, once `condition` holds."""
    global _interruption
    _interruption = (os.getpid(), condition)
    try:
        yield
    finally:
        _interruption = None


class Meter:
    """Reports one source's way to its position, as a context. Within another meter, it reports nothing.

    Only a call of `show` with a higher count extends the restore's deadline, so a source that stands still is ended.

    Args:
        total: The batches, examples or rows that it has to read.
    """

    def __init__(self, source: str, total: int) -> None:
        self._source = source
        self._total = total
        self.done = 0
        self._reporter: _Reporter | None = None
        self._started_s = time.monotonic()
        self._next_report_s = 0.0

    def __enter__(self) -> Meter:
        reporter = _own_reporter()
        if reporter is not None and self._total > 0 and not reporter.is_metering:
            reporter.is_metering = True
            self._reporter = reporter
            self._report(reporter)
        return self

    def show(self, done: int) -> None:
        if done > self.done:
            self.done = done
            if self._reporter is not None and time.monotonic() >= self._next_report_s:
                self._report(self._reporter)
        if _interruption is not None:
            pid, condition = _interruption
            left_s = (time.monotonic() - self._started_s) * (self._total - done) / max(done, 1)
            if left_s > FINISHED_WITHIN_S and condition() and pid == os.getpid():
                raise RereadingInterruptedError("the job needs this worker")

    def __exit__(self, *exception: object) -> None:
        if self._reporter is not None:
            self._reporter.is_metering = False
            self._report(self._reporter, is_over=True)

    def _report(self, reporter: _Reporter, *, is_over: bool = False) -> None:
        now_s = time.monotonic()
        self._next_report_s = now_s + reporter.progress_pause_s
        reporter.send(
            RereadingProgressed(
                worker=reporter.worker,
                source=self._source,
                done=min(self.done, self._total),
                total=self._total,
                seconds=now_s - self._started_s,
                is_over=is_over,
            )
        )
