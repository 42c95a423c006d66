"""Diagnoses stalls: when no rank makes progress for a while, finds the ranks that the others are waiting for.

An agent sees only its own ranks, so the controller tells it when ranks on other nodes wait for one of them.
The agent still decides whether that rank hangs or is just slow (`keepstep.core.detection.hangs`). A stall
caused by ranks that disagree on the number of steps ends the job. No requests are sent while training makes
progress.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from keepstep.controller.diagnostics.incidents import AskAll, parse_summaries, rank_views
from keepstep.core.detection.desync import find_missing_rank
from keepstep.core.detection.hangs import DEFAULT_HANG_TIMEOUT_S
from keepstep.core.detection.heartbeats import progress_s
from keepstep.core.detection.step_mismatch import diagnose_deadlock
from keepstep.core.events import Event, NodeProgressed, Progressed
from keepstep.core.state.launch import TRANSPARENT

log = logging.getLogger("keepstep.controller")

MIN_STALL_S = 5.0
STEP_TIME_FACTOR = 4.0
KEPT_INTERVALS = 32
LONGEST_PAUSE_S = 60.0
LOG_AFTER_S = 30.0
CHECK_INTERVAL_S = 1.0
ANSWER_TIMEOUT_S = 5.0


class StallDetector:
    """Runs from the first step reported until `close`. `abort` ends the job with a usage error."""

    def __init__(
        self,
        *,
        ask_all: AskAll,
        nodes: Callable[[], Sequence[str]],
        log_line: Callable[[str, str], None],
        abort: Callable[[str], None] | None = None,
        hang_timeout_s: float | None = None,
        snapshot: Callable[[], Mapping[str, Any]] = dict,
    ) -> None:
        self._ask_all = ask_all
        self._nodes = nodes
        self._snapshot = snapshot
        self._log_line = log_line
        self._abort = abort or (lambda reason: log_line(reason, "error"))
        self._hang_timeout_s = hang_timeout_s or DEFAULT_HANG_TIMEOUT_S
        self._progress_s = 0.0
        self._intervals: deque[float] = deque(maxlen=KEPT_INTERVALS)
        self._task: asyncio.Task[None] | None = None

    def on_event(self, event: Event) -> None:
        """Record progress by any rank."""
        if isinstance(event, Progressed) or (isinstance(event, NodeProgressed) and event.steps):
            now_s = time.monotonic()
            if self._task is None:
                self._task = asyncio.create_task(self._watch(), name="stall-detector")
            else:
                self._intervals.append(now_s - self._progress_s)
            self._progress_s = now_s

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def stall_threshold_s(self) -> float:
        """Return how long the job may go without progress before it counts as stalled, given its recent step
        times.
        """
        expected_s = STEP_TIME_FACTOR * max(self._intervals, default=0.0)
        return max(self._shortest_stall_s(), min(expected_s, self._hang_timeout_s))

    def _shortest_stall_s(self) -> float:
        # All nodes of a large job may report at the same moment.
        return max(MIN_STALL_S, 2 * progress_s(len(self._nodes())))

    async def _ask(self, question: str) -> dict[str, dict[str, Any]]:
        nodes = list(self._nodes())
        return await parse_summaries(nodes, await self._ask_all(nodes, question, {}, ANSWER_TIMEOUT_S))

    async def _watch(self) -> None:
        await asyncio.gather(self._watch_missing_ranks(), self._watch_step_counts())

    async def _watch_step_counts(self) -> None:
        """Poll at a fixed rate, so that a job with long steps gets its diagnosis as promptly as any other."""
        previous = None
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S if previous else MIN_STALL_S)
            diagnosis = await self._diagnose_step_counts()
            # Ranks are not sampled at the same instant. Only a real deadlock is seen twice.
            if diagnosis is not None and diagnosis == previous:
                self._abort(diagnosis)
                return
            previous = diagnosis

    async def _diagnose_step_counts(self) -> str | None:
        if time.monotonic() - self._progress_s < self._shortest_stall_s():
            return None
        exits = await self._ask("loop-exits")
        if len({step for answer in exits.values() for step in answer.get("steps", ())}) < 2:
            return None
        summaries = await self._ask("stands")
        return await asyncio.to_thread(lambda: diagnose_deadlock(rank_views(list(summaries.values()))))

    async def _watch_missing_ranks(self) -> None:
        pause_s, due_s, logged = MIN_STALL_S, 0.0, False
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            now_s = time.monotonic()
            stalled_s = now_s - self._progress_s
            if stalled_s < self.stall_threshold_s():
                pause_s, due_s, logged = MIN_STALL_S, 0.0, False
            elif now_s >= due_s:
                text = await self._find_missing_ranks()
                if text and stalled_s > LOG_AFTER_S and not logged:
                    logged = True
                    self._log_stall(stalled_s, text)
                due_s = time.monotonic() + pause_s
                pause_s = min(2 * pause_s, LONGEST_PAUSE_S, self._hang_timeout_s)

    def _log_stall(self, stalled_s: float, text: str) -> None:
        job = self._snapshot()
        if job.get("protection_mode") != TRANSPARENT:
            self._log_line(f"no rank has made progress for {stalled_s:.0f} s: {text}", "warning")
        elif job["incident"] is None:  # otherwise the ranks wait for a replacement, as already logged
            self._log_line(
                f"no step for {stalled_s:.0f} s, as during an evaluation or a save: {text}", "info"
            )

    async def _find_missing_ranks(self) -> str:
        """Notify the nodes whose ranks are being waited for. Return the finding's text, or "" if there is
        none.
        """
        summaries = await self._ask("stands")
        finding = await asyncio.to_thread(lambda: find_missing_rank(rank_views(list(summaries.values()))))
        if finding.kind == "nobody":
            return ""
        for node, summary in summaries.items():
            workers = [w["worker"] for w in summary.get("workers", ()) if w["rank"] in finding.ranks]
            if workers and finding.kind == "outsider":
                about: dict[str, Any] = {"workers": workers}
                await self._ask_all([node], "waited-for", about, ANSWER_TIMEOUT_S)
        return finding.text
