"""Diagnoses stalls: when no rank makes progress for a while, finds the ranks that the others are waiting for.

An agent sees only its own ranks, so the controller tells it when ranks on other nodes wait for one of them.
The agent still decides whether that rank hangs or is just slow (`keepstep.core.detection.hangs`). A stall
caused by ranks that disagree on the number of steps, or by collectives that can never match, ends the job. The
controller also retries a collective that lacks nobody (`keepstep.core.detection.retries`). The job's state machine acts
on stalled GPUs, blocked interpreters and the process groups' timeouts (`keepstep.core.job.suspicions`). No requests are
sent while training makes progress.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from keepstep import clock
from keepstep.controller.diagnostics.incidents import AskAll, parse_summaries, rank_views
from keepstep.core.detection.deadlocks import (
    RankStack,
    confirms,
    describe_stacks,
    find_absent,
    suspect_deadlock,
)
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
from keepstep.core.job.suspicions.stalls import GROUP_TIMEOUT_GRACE_S
from keepstep.core.launch import TRANSPARENT
from keepstep.core.timeouts import RULES, TimeoutEffect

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
# A replacement may be allowed hours. Stacks are then requested less often, at this share of the time overdue.
OVERDUE_PAUSE_SHARE = 0.1


class _Overdue(NamedTuple):
    """A worker's wait that has outlasted its process group's timeout."""

    timeout_s: float
    effect: TimeoutEffect


@dataclass(slots=True, kw_only=True)
class _OverduePeriod:
    """A period in which some rank of one generation was overdue at every poll."""

    generation: int
    since_s: float
    next_report_s: float = -math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class _Positions:
    """A summary of where all ranks are. A node's marker changes with any progress, and is None without an answer."""

    markers: Mapping[str, int | None]
    exit_steps: set[int | None]
    overdue: Mapping[int, _Overdue]  # by worker
    stalled_s: Mapping[str, float] = field(compare=False)  # by node, without those that have no rank
    waits: RanksStalled = field(compare=False)
    uses_gpu: bool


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
        self._overdue_period: _OverduePeriod | None = None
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
        job = self._snapshot()
        answers = await self._ask("positions")
        waits = self._collect_waits(job.get("generation", 0), answers)
        uses_gpu = any(answer.get("uses_gpu") for answer in answers.values())
        overdue = _reported_timeouts(answers)
        if not overdue and uses_gpu and job.get("protection_mode") == TRANSPARENT:
            overdue = _unreported_timeouts(waits, job["script_timeout_s"])
        return _Positions(
            markers={node: answer.get("marker") for node, answer in answers.items()},
            exit_steps={step for answer in answers.values() for step in answer.get("steps", ())},
            overdue=overdue,
            stalled_s={
                node: stalled_s
                for node, answer in answers.items()
                if (stalled_s := answer.get("stalled_s", 0.0)) is not None
            },
            waits=waits,
            uses_gpu=uses_gpu,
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
            if positions is not None and positions.overdue:
                await self._watch_timeouts(positions)
            else:
                self._overdue_period = None
                if positions is not None:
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

    async def _watch_timeouts(self, positions: _Positions) -> None:
        now_s = clock.running_s()
        period = self._overdue_period
        if period is None or period.generation != positions.waits.generation:
            period = _OverduePeriod(generation=positions.waits.generation, since_s=now_s)
            self._overdue_period = period
        if now_s >= period.next_report_s:
            overdue_for_s = now_s - period.since_s
            period.next_report_s = now_s + min(OVERDUE_PAUSE_SHARE * overdue_for_s, LONGEST_PAUSE_S)
            await self._report_timeouts(positions, overdue_for_s)

    async def _report_timeouts(self, positions: _Positions, overdue_for_s: float) -> None:
        """Tell the state machine who waits for whom, in whatever state the job is."""
        views = await self._ask_views()
        finding = await asyncio.to_thread(find_missing_rank, views)
        stuck = await asyncio.to_thread(self._retries.find_stuck, views, math.inf)
        stacks = await self._ask_stacks()
        # All this takes seconds, in which the late rank may have arrived.
        latest = await self._ask_positions()
        if latest is None or latest.waits.generation != positions.waits.generation:
            return
        workers = {view.rank: view.worker for view in views}
        known_to_wait = {*latest.overdue, *latest.waits.on_host_s, *latest.waits.in_collective_s}
        lacks_nobody = stuck is not None and finding.kind == "nobody"
        absent = [] if lacks_nobody else find_absent(views, finding, stacks, known_to_wait)
        # A rank that holds the GIL is only known to wait if it has entered a call that lacks another rank.
        not_waiting = latest.waits.holding_gil_s.keys() - {workers[rank] for rank in finding.waiting}
        waiting = sorted((latest.overdue.keys() & positions.overdue.keys()) - not_waiting)
        if not waiting:
            return
        timeout_s = min(latest.overdue[worker].timeout_s for worker in waiting)
        self._fail(
            GroupTimedOut(
                waits=latest.waits,
                waiting=tuple(waiting),
                timeout_s=timeout_s,
                waited_s=timeout_s + overdue_for_s,
                effect=max(latest.overdue[worker].effect for worker in waiting),
                absent=tuple(workers[rank] for rank in absent),
                is_held_by_keepstep=any(stack.is_in_commit_point for stack in stacks.values()),
                is_mismatch=finding.kind not in ("outsider", "nobody"),
                lacks_nobody=lacks_nobody,
                unanswered=tuple(node for node, marker in latest.markers.items() if marker is None),
                finding=f"{name_ranks(absent)} had not arrived"
                if absent and not finding.ranks
                else finding.text,
                stacks=describe_stacks(stacks),
                absent_stacks=describe_stacks({rank: stacks[rank] for rank in absent if rank in stacks}),
            )
        )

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


def _reported_timeouts(answers: Mapping[str, Mapping[str, Any]]) -> dict[int, _Overdue]:
    running_s = [answer["script_s"] for answer in answers.values() if answer.get("script_s") is not None]
    # A rank may be late because Keepstep held it up after the last update, for a drill or a save.
    script_s = min(running_s, default=math.inf)
    return {
        wait["worker"]: _Overdue(wait["timeout_s"], TimeoutEffect(wait["effect"]))
        for answer in answers.values()
        for wait in answer.get("overdue", ())
        if wait["timeout_s"] <= script_s
    }


def _unreported_timeouts(waits: RanksStalled, timeout_s: float) -> dict[int, _Overdue]:
    """Return the ranks that cannot time their own waits, as when a launch blocks on a full queue with the GIL held."""
    return {
        worker: _Overdue(timeout_s, TimeoutEffect.EXITS)
        for worker, blocked_s in waits.holding_gil_s.items()
        if blocked_s >= timeout_s + GROUP_TIMEOUT_GRACE_S
    }


def _can_recover(job: Mapping[str, Any]) -> bool:
    """Return whether a stall may start a recovery. Ranks that retry their step need no copy of their state."""
    protection = job["protection"]
    return job["state"] == "running" and (protection["on"] or protection["reason"] == NO_COPY)
