"""Decide when to retry a collective that all its members have entered, but that does not complete.

A retry reconnects the same workers, as after any failure report. The ranks measure how long they have been stalled
(`keepstep.worker.session.watchers.stall_watch`), and their flight recorders show that nobody is missing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from keepstep.core.detection.desync import (
    BARRIER_PHASE,
    CallView,
    GroupView,
    RankView,
    find_missing_rank,
    name_call,
    wait_graph,
)
from keepstep.core.timeouts import SLOW_COPY_BYTES_PER_S

USUAL_TIME_FACTOR = 10.0
FIRST_CALL_FACTOR = 4.0  # of the minimum, for a call that has no usual time
BACKOFF_LASTS_S = 3600.0


@dataclass(frozen=True, slots=True)
class CollectiveRetry:
    """The decision to retry. `worker` is one that waits in the collective."""

    worker: int
    reason: str


class CollectiveRetryPolicy:
    """The retries of one job: at most one per step, and each doubles the limit for an hour."""

    def __init__(self, minimum_s: float) -> None:
        self._minimum_s = minimum_s
        self._retried_s: list[float] = []
        self._retried_step: int | None = None

    def decide(self, views: Sequence[RankView], stalled_s: float, now_s: float) -> CollectiveRetry | None:
        """Return the retry that is due, if any. Call `note_retry` if it is carried out.

        Args:
            views: One for each rank of the job.
            stalled_s: How long every rank has been stalled, at least.
        """
        if any(view.died for view in views) or _step_of(views) == self._retried_step:
            return None
        if find_missing_rank(views).kind == "mismatch":
            return None
        # One that is slow for a good reason may hold up the others.
        slowest = max(self._entered_by_all(views), default=None)
        if slowest is None:
            return None
        limit_s, name, worker = slowest
        limit_s *= 2 ** len(self._recent_retries_s(now_s))
        if stalled_s < limit_s:
            return None
        return CollectiveRetry(
            worker,
            f"{name} has made no progress for {stalled_s:.0f} s (limit {limit_s:.0f} s), although all its "
            "members have entered it",
        )

    def find_stuck(self, views: Sequence[RankView], stalled_s: float) -> str | None:
        """Return the name of a collective that is open on all its members, if `stalled_s` is far too long for it.

        A rank that holds the GIL cannot mark its calls as ended, so one that is open on only some may be complete.
        """
        if any(view.died for view in views) or find_missing_rank(views).kind == "mismatch":
            return None
        members: dict[tuple[str, int], list[tuple[CallView, GroupView]]] = {}
        for group in (group for view in views for group in view.groups):
            for call in group.calls:
                if call.open and call.peer is None:
                    members.setdefault((group.identity, call.sequence), []).append((call, group))
        for _, in_call in sorted(members.items()):
            call, group = in_call[0]
            if len(in_call) == group.size and stalled_s >= self._limit_s(in_call):
                return name_call(group.label, call.operation, call.sequence)
        return None

    def note_retry(self, views: Sequence[RankView], now_s: float) -> None:
        self._retried_s = [*self._recent_retries_s(now_s), now_s]
        self._retried_step = _step_of(views)

    def _recent_retries_s(self, now_s: float) -> list[float]:
        return [then_s for then_s in self._retried_s if now_s - then_s < BACKOFF_LASTS_S]

    def _entered_by_all(self, views: Sequence[RankView]) -> Iterator[tuple[float, str, int]]:
        """Yield the limit, the name and a waiting worker of each group's oldest open collective that lacks nobody."""
        entered: dict[str, list[int]] = {}
        waiting: dict[str, list[tuple[CallView, GroupView, int]]] = {}
        for view in views:
            for group in view.groups:
                entered.setdefault(group.identity, []).append(group.entered)
                if call := next((call for call in group.calls if call.open and call.peer is None), None):
                    waiting.setdefault(group.identity, []).append((call, group, view.worker))
        for identity, members in waiting.items():
            call, group, worker = min(members, key=lambda member: member[0].sequence)
            if len(entered[identity]) == group.size and min(entered[identity]) >= call.sequence:
                in_call = [(other, own) for other, own, _ in members if other.sequence == call.sequence]
                yield self._limit_s(in_call), name_call(group.label, call.operation, call.sequence), worker
        waits = wait_graph(views)
        for view in views:
            if view.phase == BARRIER_PHASE and view.rank not in waits:
                yield self._minimum_s, name_call("", "gate", view.step), view.worker

    def _limit_s(self, members: Sequence[tuple[CallView, GroupView]]) -> float:
        usual_s = [group.usual_s for _, group in members if group.usual_s is not None]
        if len(usual_s) == len(members):
            # The other members' times include their wait for the last one.
            return max(self._minimum_s, USUAL_TIME_FACTOR * min(usual_s))
        slow_s = max(call.bytes for call, _ in members) / SLOW_COPY_BYTES_PER_S
        return max(FIRST_CALL_FACTOR * self._minimum_s, USUAL_TIME_FACTOR * slow_s)


def _step_of(views: Sequence[RankView]) -> int:
    return max(view.step for view in views)
