"""`SegmentTimer`: measures how much of each step segment is the script's own time, for `core.long_segments`."""

from __future__ import annotations

import contextlib
import gc
import os
import sys
import time
from typing import NamedTuple

from keepstep import clock
from keepstep.core.long_segments import TimedSegment
from keepstep.transparent.process.foreign_calls import count_foreign_calls
from keepstep.transparent.snapshot.interpreter.compiler import count_compilations
from keepstep.transparent.tensors.optim import optimizers
from keepstep.worker.process.overhead import RECOVERY_STEPS
from keepstep.worker.session.session import Session

# A full collection is estimated, generously. A callback that timed it would swallow the exception of a signal handler.
_COLLECTION_S_PER_BLOCK = 2.5e-7
# A rollout may wait for other ranks a lot. A far longer wait has a cause of its own.
_MAX_DURATION_FACTOR = 4


class _Reading(NamedTuple):
    """The clock and the running totals. `queued_s` is the time for which the thread was ready, but had no core."""

    now_s: float
    waited_s: float
    queued_s: float
    cpu_s: float
    paused_s: float
    full_collections: int
    compilations: int
    collectives: int
    foreign_calls: int


def _stopped_s(before: _Reading, after: _Reading) -> float:
    """Return for how long the process was stopped, as by a debugger or a scheduler.

    The clock also pauses while the script computes with the GIL held, which is the script's own time.
    """
    busy_s = after.cpu_s - before.cpu_s + max(0.0, after.queued_s - before.queued_s)
    return max(0.0, after.paused_s - before.paused_s - busy_s)


class SegmentTimer:
    """Times the segments of a live rank. Create and use it on the training thread.

    Attributes:
        is_typical: Clear it to keep the running segment from counting as long.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._scheduler_file: int | None = None
        with contextlib.suppress(OSError):  # some kernels lack it
            self._scheduler_file = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        self._began: _Reading | None = None
        self._ended: _Reading | None = None
        self._generation: int | None = None
        self._first_timed_step = 0
        self.is_typical = True

    def begin(self) -> None:
        """Call when the script gets control."""
        self._began = self._read()
        self.is_typical = True

    def end(self, step: int, stalled_s: float) -> TimedSegment | None:
        """End the segment at commit point `step`. Returns None if a recovery may have delayed it.

        Args:
            stalled_s: For how long a drill's recording has delayed the segment.
        """
        began = self._began
        ended = self._read()
        previous = self._ended or began or ended
        step_s = max(0.0, ended.now_s - previous.now_s - stalled_s - _stopped_s(previous, ended))
        self._ended = ended
        if step and self._generation != self._session.generation_number:
            self._first_timed_step = step + RECOVERY_STEPS
        self._generation = self._session.generation_number
        if began is None or step < self._first_timed_step:
            return None
        stopped_s = _stopped_s(began, ended)
        duration_s = ended.now_s - began.now_s - stalled_s - stopped_s
        active_s = duration_s - (ended.waited_s - began.waited_s)
        own_s = active_s - max(0.0, ended.queued_s - began.queued_s)
        if collections := ended.full_collections - began.full_collections:
            own_s -= collections * sys.getallocatedblocks() * _COLLECTION_S_PER_BLOCK
        if step == 0:  # loading the model and the data does not recur
            own_s = min(own_s, ended.now_s - optimizers.last_created_s())
        return TimedSegment(
            step=step,
            step_s=step_s,
            duration_s=max(0.0, min(duration_s, _MAX_DURATION_FACTOR * active_s)),
            own_s=max(0.0, own_s),
            collectives=ended.collectives - began.collectives,
            has_foreign_calls=ended.foreign_calls > began.foreign_calls,
            is_typical=self.is_typical and not stopped_s and ended.compilations == began.compilations,
        )

    def _read(self) -> _Reading:
        queued_ns = 0
        if self._scheduler_file is not None:
            with contextlib.suppress(OSError, ValueError, IndexError):
                queued_ns = int(os.pread(self._scheduler_file, 128, 0).split()[1])
        groups = self._session.groups
        now_ns = time.monotonic_ns()
        open_wait_ns = now_ns - (groups.waits.handed_ns or now_ns)
        return _Reading(
            now_s=now_ns / 1e9,
            waited_s=(groups.waits.spent_ns + open_wait_ns) / 1e9,
            queued_s=queued_ns / 1e9,
            cpu_s=time.thread_time(),
            paused_s=clock.paused_s(),
            full_collections=gc.get_stats()[-1]["collections"],
            compilations=count_compilations(),
            collectives=groups.collectives,
            foreign_calls=count_foreign_calls(),
        )
