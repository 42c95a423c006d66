"""Measures the time that Keepstep adds to this rank's steps, by cause. For both modes.

Mark Keepstep's work with `SNAPSHOT`, `MIRROR` or `DRILL`, as a context manager or as a decorator. Mark a wait for
other ranks inside such work with `UNCOUNTED`. The innermost section of a thread gets the time.

On a GPU, the host runs ahead, so its clock would charge a section that reads a tensor with all the kernels that
the script has queued. There a section is measured between two CUDA events on the current stream. The first one
completes when the script's kernels have. Events are never waited for: they are read in a later step.

Direct collectives are too many for that, and add no work to the GPU. `count_collective` takes their host time.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, ParamSpec, TypeVar

import torch

from keepstep.wire.memory.shared_memory import OverheadCause, WorkerSegment
from keepstep.worker.process.devices import has_current_context
from keepstep.worker.process.forked_children import ThreadLocal, never_free

P = ParamSpec("P")
T = TypeVar("T")

# A step is left out of the totals if it has more intervals, or if the host is further ahead of the GPU.
MAX_INTERVALS, MAX_UNREAD_STEPS = 1 << 15, 8
# A recovery delays the step in which the generation changes. The next one may still wait for the replacement.
RECOVERY_STEPS = 2

_Instant = int | torch.cuda.Event  # a number is in ns, on the host's clock
_Interval = tuple[OverheadCause, _Instant, _Instant]


class _Step(NamedTuple):
    spent_ns: int
    intervals: list[_Interval]


class _OpenSections(ThreadLocal):
    """A thread's open sections, innermost last, and when the innermost cause last changed."""

    def __init__(self) -> None:
        super().__init__()
        self.causes: list[OverheadCause | None] = [None]
        self.since: _Instant | None = None


class OverheadMeter:
    """Adds up the sections of each step. It measures nothing before `end_step`, so a spare or a drill pays nothing."""

    def __init__(self) -> None:
        self.open = _OpenSections()
        self._intervals: list[_Interval] | None = None  # None while the step is not measured
        self._unread: deque[_Step] = deque(maxlen=MAX_UNREAD_STEPS)
        self._collective_ns = 0
        self._generation: int | None = None
        self._steps_in_generation = 0

    def switch(self, ended_cause: OverheadCause | None) -> None:
        """Charge this thread's time since its last switch to `ended_cause`."""
        intervals, sections = self._intervals, self.open
        began = sections.since
        now = sections.since = None if intervals is None else _now()
        if intervals is None or ended_cause is None or began is None or now is None:
            return
        intervals.append((ended_cause, began, now))
        if len(intervals) > MAX_INTERVALS:
            self._intervals = None

    def stop_in_child(self) -> None:
        """Stop measuring in a forked child, which must not destroy the events."""
        never_free(self.open.since, self._intervals)
        self._intervals = None

    def count_collective(self, spent_ns: int) -> None:
        """Charge host time to the step's collectives."""
        self._collective_ns += spent_ns

    def end_step(self, segment: WorkerSegment, spent_ns: int, generation: int) -> None:
        """End a step that took `spent_ns`, and add the steps that the GPU has finished to the segment's totals.

        Call it on the training thread. A section that is still open counts towards the next step.
        """
        if generation != self._generation:
            self._generation = generation
            self._steps_in_generation = 0
        elif self._intervals is not None:
            self._intervals.append((OverheadCause.COLLECTIVE, 0, self._collective_ns))
            self._unread.append(_Step(spent_ns, self._intervals))
        self._collective_ns = 0
        self._steps_in_generation += 1
        self._intervals = [] if self._steps_in_generation >= RECOVERY_STEPS else None
        try:
            while self._unread and (by_cause_ns := _sum_by_cause(self._unread[0].intervals)) is not None:
                segment.count_overhead(self._unread.popleft().spent_ns, by_cause_ns)
        except RuntimeError:  # the GPU has failed, which the step's own calls will report
            self._unread.clear()


def _now() -> _Instant | None:
    """Return the current instant, or None if the GPU cannot record one."""
    if not torch.cuda.is_initialized():
        return time.monotonic_ns()
    with contextlib.suppress(RuntimeError):
        if not has_current_context():
            return time.monotonic_ns()
        # An event that is recorded during a capture would become part of the script's CUDA graph.
        if not torch.cuda.is_current_stream_capturing():
            event = torch.cuda.Event(enable_timing=True)
            event.record()
            return event
    return None


def _sum_by_cause(intervals: list[_Interval]) -> list[int] | None:
    """Return the ns of each cause, or None if the GPU has not passed all events yet."""
    by_cause_ns = [0] * len(OverheadCause)
    for cause, began, ended in reversed(intervals):  # the last is the most likely to be incomplete
        if isinstance(began, int) and isinstance(ended, int):
            by_cause_ns[cause] += ended - began
        elif not isinstance(began, int) and not isinstance(ended, int):
            if not ended.query():
                return None
            by_cause_ns[cause] += max(0, round(1e6 * began.elapsed_time(ended)))
    return by_cause_ns


class TimedSection:
    """A context manager and decorator that charges its time to `cause`. It is reentrant and thread-safe."""

    def __init__(self, meter: OverheadMeter, cause: OverheadCause | None) -> None:
        self._meter = meter
        self._cause = cause

    def __enter__(self) -> None:
        causes = self._meter.open.causes
        if causes[-1] is not self._cause:
            self._meter.switch(causes[-1])
        causes.append(self._cause)

    def __exit__(self, *exception: object) -> None:
        causes = self._meter.open.causes
        causes.pop()
        if causes[-1] is not self._cause:
            self._meter.switch(self._cause)

    def __call__(self, function: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(function)
        def timed(*args: P.args, **kwargs: P.kwargs) -> T:
            with self:
                return function(*args, **kwargs)

        return timed


_meter = OverheadMeter()
os.register_at_fork(after_in_child=_meter.stop_in_child)
end_step = _meter.end_step
count_collective = _meter.count_collective

SNAPSHOT = TimedSection(_meter, OverheadCause.SNAPSHOT)
MIRROR = TimedSection(_meter, OverheadCause.MIRROR)
DRILL = TimedSection(_meter, OverheadCause.DRILL)
UNCOUNTED = TimedSection(_meter, None)
