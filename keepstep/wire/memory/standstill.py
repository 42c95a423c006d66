"""The wait for a node's NCCL collectives that precedes each exit, abort or kill of a rank.

It uses only the workers' segments, so a worker, its agent and a command wait in the same way, also without an agent.
`core/worker/standstill.py` has the rules.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from keepstep.core.worker.standstill import DEADLINE_S, is_still
from keepstep.errors import WireError
from keepstep.wire.memory.shared_memory import WorkerSegment, segment_path

POLL_S = 0.01
# Each poll renews the pause for this long. So it outlasts the exit, and ends by itself if the waiter dies.
PAUSE_S = 1.0


class StandstillWait:
    """One wait, which pauses the launches of the workers that it concerns.

    Args:
        action: What follows the wait, for the log, as in "worker 3 is killed".
        generation: That of the communicators which the action ends. Other generations share no memory with them.
            None stands for all.
    """

    def __init__(self, action: str, generation: int | None, warn: Callable[[str], None]) -> None:
        self._action = action
        self._generation = generation
        self._warn = warn
        self._deadline_s = time.monotonic() + DEADLINE_S
        self._paused_s = 0.0
        self._paused_until_s = 0.0

    def is_over(self, segments: Iterable[WorkerSegment]) -> bool:
        """Renew the pause, and return whether the action may follow now. Call every POLL_S with the node's segments."""
        now_s = time.monotonic()
        if now_s >= self._paused_until_s:  # earlier samples do not cover the launches since
            self._paused_s = now_s
        self._paused_until_s = now_s + PAUSE_S
        activities = {}
        for segment in segments:
            generation = segment.nccl_generation
            if generation is not None and self._generation in (None, generation):
                segment.pause_launches(generation, self._paused_until_s)
                activities[segment.worker] = segment.collective_activity
        if is_still(list(activities.values()), paused_s=self._paused_s, now_s=now_s):
            if silent := [str(worker) for worker, last in activities.items() if last.is_silent(now_s)]:
                self._warn(
                    f"{self._action} without an answer from worker {', '.join(silent)}, "
                    "whose collectives are assumed to stand still"
                )
            return True
        if now_s < self._deadline_s:
            return False
        self._warn(
            f"{self._action} although the collectives of this node have not come to a standstill within "
            f"{DEADLINE_S:g} s. On NVLink, that can cause CUDA error 226 in other ranks."
        )
        return True

    def run(
        self,
        folder: Path,
        opener: Callable[[str, int], int] = os.open,
        on_poll: Callable[[], None] = lambda: None,
    ) -> None:
        """Block until the wait is over for the segments in `folder`. `on_poll` follows each renewal of the pause."""
        with contextlib.ExitStack() as stack:
            segments = []
            with contextlib.suppress(OSError):  # the job has ended, and its folder is gone
                for path in folder.glob(segment_path(folder, "*").name):
                    with contextlib.suppress(OSError, WireError):  # it is being created or removed
                        segments.append(stack.enter_context(WorkerSegment.open(str(path), opener)))
            while not self.is_over(segments):
                on_poll()
                time.sleep(POLL_S)
