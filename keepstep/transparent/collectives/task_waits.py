"""A commit point's wait for the thread pool tasks of its segment, and for their collectives.

A task that computes or sleeps is awaited within its site's allowance. A task's pending collective is awaited like
the commit barrier, because its peer may have failed. That wait ends if a peer reaches the commit point without
having issued the collective. If it overdraws the allowance, the site's collectives bypass the log until that is repaid.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from keepstep import clock
from keepstep.transparent.collectives.connections.alignment import AlignmentCheck
from keepstep.transparent.collectives.issuer import POLL_S, Issuer
from keepstep.transparent.collectives.operations.log import LATE_TASK, CollectiveLog, LoggedCollective
from keepstep.transparent.problems import Problem
from keepstep.transparent.process.executor_tasks import FREE_WAIT_S, SubmitSite, tasks

# Takes the place of the allowance in a recovery or a drill, which would fail over a task that is merely slow.
REPEATED_TASK_S = 5.0
_MIN_POLL_S = 0.0002


class TaskWaiter:
    """Use it on the training thread. `gives_up` tells when there can be no more commit barriers."""

    def __init__(
        self, log: CollectiveLog, issuer: Issuer, alignment: AlignmentCheck, gives_up: Callable[[], bool]
    ) -> None:
        self._log = log
        self._issuer = issuer
        self._alignment = alignment
        self._gives_up = gives_up

    @property
    def has_work(self) -> bool:
        """Whether a task of this segment or one of their collectives is unfinished."""
        return bool(tasks.busy_sites() or self._pending_entries())

    def _pending_entries(self) -> dict[LoggedCollective, SubmitSite]:
        with self._log.lock:
            return {entry: site for entry, site in self._log.task_entries.items() if self._log.holds(entry)}

    def wait(self) -> None:
        """Wait on a live rank, across recoveries."""
        began_s = clock.running_s()
        unblocked_s = 0.0
        waited_s: dict[SubmitSite, float] = {}
        communicated: set[SubmitSite] = set()
        # Those that were pending while there was time left. A task may go on issuing others for ever.
        awaited: set[LoggedCollective] = set()
        has_recovered = self._alignment.is_task_ahead = False
        try:
            while self._log.retains and not (self._gives_up() or self._alignment.is_task_ahead):
                now_s = clock.running_s()
                has_recovered |= self._issuer.is_recovering()
                sites = tasks.busy_sites()
                pending = self._pending_entries()
                sites.update(pending.values())
                if has_recovered:
                    has_time = bool(sites) and unblocked_s < REPEATED_TASK_S
                else:
                    has_time = any(now_s - began_s < site.wait_limit_s for site in sites)
                if has_time:
                    awaited = set(pending)
                elif awaited.isdisjoint(pending):
                    break
                communicated.update(pending.values())
                # While a task computes, it may yet issue what the peers wait for.
                self._alignment.at_commit_point = bool(pending)
                _pause(began_s)
                if awaited.isdisjoint(self._pending_entries()):
                    unblocked_s += clock.running_s() - now_s
                waited_s.update(dict.fromkeys(sites, clock.running_s() - began_s))
        finally:
            self._alignment.at_commit_point = False
        for site, spent_s in () if has_recovered else waited_s.items():
            cost_s = max(0.0, spent_s - FREE_WAIT_S)
            site.allowance_s -= cost_s if site in communicated else min(cost_s, max(0.0, site.allowance_s))

    def wait_in_warm_up(self) -> None:
        """Wait in a warm-up or a drill, where collectives never block."""
        began_s = clock.running_s()
        is_drill = self._issuer.tap is not None

        def limit_s(site: SubmitSite) -> float:
            return REPEATED_TASK_S if is_drill or site.communicates else site.wait_limit_s

        while any(clock.running_s() - began_s < limit_s(site) for site in tasks.busy_sites()):
            _pause(began_s)

    def note_late_tasks(self) -> None:
        """Call on both sides of a commit point. No replay could repeat a task that spans it."""
        with self._log.lock:
            late = [task.site for task in tasks.unfinished() if task.site.communicates]
            late += self._log.task_entries.values()
            if late:
                self._log.problems[LATE_TASK] = Problem(
                    f"the task that {late[0].name} submits to a thread pool",
                    "it communicates, and outlasts optimizer.step()",
                    "Wait for its result before the next step.",
                )


def _pause(began_s: float) -> None:
    time.sleep(min(POLL_S, _MIN_POLL_S + (clock.running_s() - began_s) / 10))
