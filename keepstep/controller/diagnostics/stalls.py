"""Diagnoses stalls: when no rank makes progress for a while, finds the ranks that the others are waiting for.

An agent sees only its own ranks, so the controller tells it when ranks on other nodes wait for one of them.
The agent still decides whether that rank hangs or is just slow (`keepstep.core.detection.hangs`). A stall
caused by ranks that disagree on the number of steps, or by collectives that can never match, ends the job. The
controller also decides what follows when a process group's timeout has passed, and retries a collective that lacks
nobody (`keepstep.core.detection.retries`). The job's state machine acts on stalled GPUs and blocked interpreters
(`keepstep.core.job.suspicions.stalls`). No requests are sent while training makes progress.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from keepstep import clock
from keepstep.controller.diagnostics.incidents import AskAll, parse_summaries, rank_views
from keepstep.core.detection.deadlocks import RankStack, confirms, describe_stacks, suspect_deadlock
from keepstep.core.detection.desync import RankView, find_missing_rank, name_ranks
from keepstep.core.detection.hangs import DEFAULT_HANG_TIMEOUT_S
from keepstep.core.detection.heartbeats import progress_s
from keepstep.core.detection.retries import CollectiveRetryPolicy
from keepstep.core.events import (
    CollectiveStalled,
    Event,
    GroupTimedOut,
    NodeProgressed,
    Progressed,
    RanksAwaited,
    RanksStalled,
    ScriptFailed,
)
from keepstep.core.job.ending.step_mismatch import diagnose_deadlock
from keepstep.core.job.protection.protection_status import NO_COPY
from keepstep.core.state.incident import STALL
from keepstep.core.state.launch import TRANSPARENT
from keepstep.core.timeouts import RULES

log = logging.getLogger("keepstep.controller")

MIN_STALL_S = 5.0
STEP_TIME_FACTOR = 4.0
KEPT_INTERVALS = 32
EARLIER_PAUSE_FACTOR = 1.5
LONGEST_PAUSE_S = 60.0
LOG_AFTER_S = 30.0
CHECK_INTERVAL_S = 1.0
ANSWER_TIMEOUT_S = 5.0
MAX_PROBED_NODES = 8
OBSERVATION_TIMEOUT_S = 20.0  # the agent first watches a worker for a few seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class _Positions:
    """A summary of where all ranks are. A node's marker changes with any progress, and is None without an answer."""

    markers: Mapping[str, int | None]
    exit_steps: set[int | None]
    overdue: list[int]
    stalled_s: Mapping[str, float] = field(compare=False)  # by node, without those that have no rank
    waits: RanksStalled = field(compare=False)
    uses_gpu: bool
    overdue_s: float | None  # the shortest of the overdue timeouts
    timeout_is_fatal: bool


class StallDetector:
    """Runs from the first report of progress until `close`.

    Args:
        abort: Ends the job with a usage error.
        fail: Passes an event to the job's state machine.
    """

    def __init__(
        self,
        *,
        ask_all: AskAll,
        nodes: Callable[[], Sequence[str]],
        log_line: Callable[[str, str], None],
        abort: Callable[[str], None] | None = None,
        fail: Callable[[Event], None] = lambda event: None,
        hang_timeout_s: float | None = None,
        collective_timeout_s: float | None = None,
        snapshot: Callable[[], Mapping[str, Any]] = dict,
    ) -> None:
        self._ask_all = ask_all
        self._nodes = nodes
        self._snapshot = snapshot
        self._fail = fail
        self._log_line = log_line
        self._abort = abort or (lambda reason: log_line(reason, "error"))
        self._hang_timeout_s = hang_timeout_s or DEFAULT_HANG_TIMEOUT_S
        self._may_retry = hang_timeout_s != 0
        self._retries = CollectiveRetryPolicy(collective_timeout_s or RULES["collective"].minimum_s)
        self._progress_s = self._longest_interval_s = 0.0
        self._overdue_since_s = math.inf
        self._intervals: deque[float] = deque(maxlen=KEPT_INTERVALS)
        self._task: asyncio.Task[None] | None = None

    def on_event(self, event: Event) -> None:
        """Record progress by any rank."""
        if isinstance(event, Progressed) or (isinstance(event, NodeProgressed) and event.steps):
            now_s = clock.running_s()
            if self._task is None:
                self._task = asyncio.create_task(self._watch(), name="stall-detector")
            else:
                self._intervals.append(now_s - self._progress_s)
                self._longest_interval_s = max(self._longest_interval_s, self._intervals[-1])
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

    def unusual_stall_s(self) -> float | None:
        """Return the time since the last step, unless the job has paused for about as long before, as to evaluate."""
        stalled_s = clock.running_s() - self._progress_s
        usual_s = min(EARLIER_PAUSE_FACTOR * self._longest_interval_s, self._hang_timeout_s)
        is_stalled = self._task is not None and stalled_s > max(
            LOG_AFTER_S, usual_s, self.stall_threshold_s()
        )
        return stalled_s if is_stalled else None

    def _shortest_stall_s(self) -> float:
        # All nodes of a large job may report at the same moment.
        return max(MIN_STALL_S, 2 * progress_s(len(self._nodes())))

    async def _ask(
        self, question: str, about: Mapping[str, Any] | None = None, timeout_s: float = ANSWER_TIMEOUT_S
    ) -> dict[str, dict[str, Any]]:
        nodes = list(self._nodes())
        return await parse_summaries(nodes, await self._ask_all(nodes, question, about or {}, timeout_s))

    async def _ask_views(self) -> list[RankView]:
        return await asyncio.to_thread(rank_views, list((await self._ask("stands")).values()))

    async def _ask_stacks(self) -> dict[int, RankStack]:
        answers = (await self._ask("stacks")).values()
        return {
            fields["rank"]: RankStack(**fields) for answer in answers for fields in answer.get("ranks", ())
        }

    async def _ask_positions(self) -> _Positions | None:
        """Return None unless the job is stalled."""
        if clock.running_s() - self._progress_s < self._shortest_stall_s():
            return None
        generation = self._snapshot().get("generation", 0)
        answers = await self._ask("positions")
        running_s = [answer["script_s"] for answer in answers.values() if answer.get("script_s") is not None]
        # A rank may be late because Keepstep held it up after the last update, for a drill or a save.
        script_s = min(running_s, default=math.inf)
        overdue = [pair for answer in answers.values() for pair in answer.get("overdue", ())]
        return _Positions(
            markers={node: answer.get("marker") for node, answer in answers.items()},
            exit_steps={step for answer in answers.values() for step in answer.get("steps", ())},
            overdue=sorted(rank for rank, limit_s in overdue if limit_s <= script_s),
            stalled_s={
                node: stalled_s
                for node, answer in answers.items()
                if (stalled_s := answer.get("stalled_s", 0.0)) is not None
            },
            waits=self._collect_waits(generation, answers),
            uses_gpu=any(answer.get("uses_gpu") for answer in answers.values()),
            overdue_s=min((limit_s for _, limit_s in overdue), default=None),
            timeout_is_fatal=any(answer.get("timeout_is_fatal") for answer in answers.values()),
        )

    def _collect_waits(self, generation: int, answers: Mapping[str, Mapping[str, Any]]) -> RanksStalled:
        waits = [wait for answer in answers.values() for wait in answer.get("waits", ())]
        fields: dict[str, Any] = {}
        for wait in waits:
            fields.setdefault(wait["field"], {})[wait["worker"]] = wait["seconds"]
        longest_s = max((wait["seconds"] for wait in waits), default=0.0)
        running_s = max(0.0, clock.running_s() - self._progress_s - longest_s)
        return RanksStalled(generation=generation, running_s=running_s, **fields)

    async def _watch(self) -> None:
        await asyncio.gather(self._watch_missing_ranks(), self._watch_positions())

    async def _watch_positions(self) -> None:
        """Poll at a fixed rate, so that a job with long steps gets its diagnosis as promptly as any other."""
        previous: _Positions | None = None
        examined: _Positions | None = None  # its calls can all complete
        while True:
            await asyncio.sleep(MIN_STALL_S / 2)
            positions = await self._ask_positions()
            if positions is not None and len(positions.exit_steps) > 1 and await self._check_step_counts():
                return
            is_due = positions == previous != examined and self._is_undisturbed()
            if positions is not None and is_due and not await self._check_deadlock(positions):
                examined = positions
            if previous is not None and (positions is None or positions.markers != previous.markers):
                self._fail(RanksAwaited())
            if positions is not None:
                await self._report_waits(positions)
            is_overdue = positions is not None and bool(positions.overdue)
            self._overdue_since_s = min(self._overdue_since_s, clock.running_s()) if is_overdue else math.inf
            if positions is not None and is_overdue and self._timeouts_apply():
                await self._decide_timeouts(positions)
            elif positions is not None:
                await self._check_retry(positions)
            previous = positions

    async def _report_waits(self, positions: _Positions) -> None:
        """Tell the state machine about the ranks that stand still in native code."""
        waits = positions.waits
        if not (waits.in_kernel_s or waits.in_collective_s or waits.holding_gil_s):
            return
        waits_s = waits.all_waits_s()
        if positions.uses_gpu and len(waits_s) == self._snapshot()["world_size"]:
            views = await self._ask_views()
            name = await asyncio.to_thread(self._retries.find_stuck, views, min(waits_s.values()))
            if name is not None and await self._can_reconnect(positions):
                waits = replace(waits, stuck_collective=name)
        self._fail(waits)

    def _is_undisturbed(self) -> bool:
        """Return whether all ranks run the script, with no recovery or migration under way."""
        return self._snapshot().get("state") in ("setup", "running")

    def _timeouts_apply(self) -> bool:
        """Return whether no rank waits for a replacement. A collective that a retry has not helped must time out."""
        incident = self._snapshot().get("incident")
        if incident is None:
            return self._is_undisturbed()
        if (stall := incident["evidence"].get(STALL)) is not None:
            # After the vote, a replacement repeats what preceded the stall, such as an evaluation.
            has_caught_up = clock.running_s() - self._overdue_since_s >= stall["running_s"]
            return incident["target"] is not None and has_caught_up
        return incident["cause"] == "complaint" and not (
            incident["victims"] or incident.get("restarted_in_place")
        )

    def _can_retry(self, positions: _Positions) -> bool:
        if not (self._may_retry and min(positions.stalled_s.values(), default=0.0)):
            return False
        job = self._snapshot()
        # A failure report would force a pending switch in the middle of the step.
        is_switching = any(move["stage"] == "switching" for move in job["moves"])
        return _can_recover(job) and not is_switching

    async def _check_retry(self, positions: _Positions) -> None:
        """Report a collective that is stuck although all its members have entered it."""
        if not self._can_retry(positions):
            return
        job, views = self._snapshot(), await self._ask_views()
        if len(views) != job["world_size"]:
            return
        stalled_s = min(positions.stalled_s.values())
        retry = await asyncio.to_thread(self._retries.decide, views, stalled_s, clock.running_s())
        if retry is None or not await self._can_reconnect(positions):
            return
        latest = await self._ask_positions()
        if latest is not None and latest.markers == positions.markers and self._can_retry(latest):
            self._fail(
                CollectiveStalled(
                    worker=retry.worker,
                    generation=job["generation"],
                    reason=retry.reason,
                    stalled_s=stalled_s,
                )
            )
            await asyncio.sleep(CHECK_INTERVAL_S)
            if self._snapshot()["incidents"] > job["incidents"]:
                self._retries.note_retry(views, clock.running_s())

    async def _can_reconnect(self, positions: _Positions) -> bool:
        """Return whether the nodes reach each other. Old connections may outlast an outage, but a recovery fails."""
        nodes = self._snapshot()["nodes"]
        peers = {node["node"]: node["peer"] for node in nodes if node["node"] in positions.stalled_s}
        if len(peers) < 2:
            return True
        addresses = list(peers.values())[:: math.ceil(len(peers) / MAX_PROBED_NODES)]
        answers = await self._ask("reach-peers", {"addresses": addresses})
        return all(answers.get(node, {}).get("reached") for node in peers)

    async def _check_step_counts(self) -> bool:
        """End the job and return True if its ranks are deadlocked because they disagree on the number of steps."""
        diagnosis = await asyncio.to_thread(diagnose_deadlock, await self._ask_views())
        if diagnosis is None:
            return False
        # Ranks are not sampled at the same instant. Only a real deadlock is seen twice.
        await asyncio.sleep(CHECK_INTERVAL_S)
        if diagnosis != await asyncio.to_thread(diagnose_deadlock, await self._ask_views()):
            return False
        self._abort(diagnosis)
        return True

    async def _check_deadlock(self, positions: _Positions) -> bool:
        """End the job if collectives can never match. Returns whether to look again at the same `positions`."""
        job, first = self._snapshot(), None
        yields = job.get("protection_mode") == TRANSPARENT
        for pause_s in (0.0, CHECK_INTERVAL_S):
            await asyncio.sleep(pause_s)
            views = await self._ask_views()
            if len(views) != job["world_size"]:
                return True
            finding = await asyncio.to_thread(suspect_deadlock, views, barriers_yield=yields)
            if finding is None:
                # A call that is in flight may end without a change of position.
                return (await asyncio.to_thread(find_missing_rank, views)).kind == "deadlock"
            stacks, first = await self._ask_stacks(), first or finding
            if finding != first or not confirms(stacks, finding):
                return True
        latest = await self._ask_positions()
        if first is not None and latest and latest.markers == positions.markers and self._is_undisturbed():
            culprit = next(view for view in views if view.rank == first.ranks[0])
            details = describe_stacks(stacks)
            self._fail(
                ScriptFailed(
                    worker=culprit.worker,
                    summary=first.text,
                    traceback=details,
                    step=culprit.step,
                    exits=False,
                )
            )
        return True

    async def _decide_timeouts(self, positions: _Positions) -> None:
        """Answer ranks whose group's timeout has passed: recover, wait for Keepstep, or let it expire."""
        views = await self._ask_views()
        finding = await asyncio.to_thread(find_missing_rank, views)
        stacks, job = await self._ask_stacks(), self._snapshot()
        if any(stack.is_in_commit_point for stack in stacks.values()):
            return
        self._fail(GroupTimedOut())
        absent = [rank for rank in finding.ranks if rank not in stacks or not stacks[rank].is_blocked]
        if finding.kind == "outsider" and absent and _can_recover(job):
            answers = await self._ask("suspect-inactive", {"ranks": absent}, OBSERVATION_TIMEOUT_S)
            # A node that does not answer may be lost, and its ranks are then replaced too.
            if any(answer.get("suspected", True) for answer in answers.values()):
                return
        if finding.kind in ("outsider", "nobody"):  # no recovery makes mismatched collectives match
            await self._offer_recovery(positions, views)
        latest = await self._ask_positions()
        if latest is None or None in latest.markers.values() or not self._timeouts_apply():
            return
        if overdue := [rank for rank in latest.overdue if rank in positions.overdue]:
            self._log_line(
                f"the process group's timeout has expired in {name_ranks(overdue)}: {finding.text}\n"
                + describe_stacks(stacks),
                "error",
            )
            await self._ask("expire-timeouts", {"ranks": overdue})

    async def _offer_recovery(self, positions: _Positions, views: Sequence[RankView]) -> None:
        """Let the state machine start a recovery for an overdue timeout. If it does, `_timeouts_apply` turns False."""
        latest = await self._ask_positions()
        if latest is None or not latest.overdue or latest.markers != positions.markers:
            return
        # With gloo the script gets an exception, which it may expect if a rank is late.
        stuck = await asyncio.to_thread(self._retries.find_stuck, views, math.inf)
        is_fatal = latest.timeout_is_fatal or stuck is not None
        self._fail(replace(latest.waits, overdue_s=latest.overdue_s, timeout_is_fatal=is_fatal))
        await asyncio.sleep(CHECK_INTERVAL_S)

    async def _watch_missing_ranks(self) -> None:
        pause_s, due_s, logged = MIN_STALL_S, 0.0, False
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            now_s = clock.running_s()
            stalled_s = now_s - self._progress_s
            if stalled_s < self.stall_threshold_s():
                pause_s, due_s, logged = MIN_STALL_S, 0.0, False
            elif now_s >= due_s:
                text = await self._find_missing_ranks()
                if text and stalled_s > LOG_AFTER_S and not logged:
                    logged = True
                    self._log_stall(stalled_s, text)
                due_s = clock.running_s() + pause_s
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
        views = await asyncio.to_thread(rank_views, list(summaries.values()))
        finding = await asyncio.to_thread(find_missing_rank, views)
        if finding.kind == "nobody":
            return ""
        if finding.kind == "outsider":
            waited_s = max(view.waited_s for view in views)
            self._fail(RanksAwaited(text=name_ranks(finding.ranks), waited_s=waited_s))
        for node, summary in summaries.items():
            workers = [w["worker"] for w in summary.get("workers", ()) if w["rank"] in finding.ranks]
            if workers and finding.kind == "outsider":
                about: dict[str, Any] = {"workers": workers}
                await self._ask_all([node], "waited-for", about, ANSWER_TIMEOUT_S)
        return finding.text


def _can_recover(job: Mapping[str, Any]) -> bool:
    """Return whether a stall may start a recovery. Ranks that retry their step need no copy of their state."""
    protection = job["protection"]
    return job["state"] == "running" and (protection["on"] or protection["reason"] == NO_COPY)
