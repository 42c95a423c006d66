"""Stream log lines for `keepstep logs -f`, including from new nodes and across controller restarts.

The job has ended only when the ledger says so. A controller that died without recording an end may be
restarted while training continues.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Mapping
from typing import Any

from keepstep.agent.logs.reader import LogLine, Query, workers_with_logs
from keepstep.client.clocks import Corrector
from keepstep.client.job import Job, RemoteJob, RequestFailed, Warn, status_of
from keepstep.client.log_query import live_nodes, open_saved_tails, warn_failed_streams, warn_remote_logs
from keepstep.client.logs import LogStream, MergedLog, from_files, from_node, widened
from keepstep.wire.messages import ISOLATION_TIMEOUT_S

INTERVAL_S = 0.5
DOWN_INTERVAL_S = 2.0  # longer, because each poll reads the whole ledger
# How long to wait for a missing controller. Agents whose ranks stand still wait as long.
DOWN_TIMEOUT_S = ISOLATION_TIMEOUT_S
DEAD_JOB_TIMEOUT_S = 5.0  # for a job that exited with its controller, whose last entry may be pending
REMOTE_TIMEOUT_S = 60.0  # for a remote job, which has probably ended but has no local ledger to say so


class LogFollower:
    """Passes each log line of a job to `show` exactly once."""

    def __init__(self, job: Job, query: Query, show: Callable[[LogLine], None], warn: Warn) -> None:
        self._job = job
        self._corrector = Corrector(job, warn)
        self._since_ns = query.since_ns
        self._query = widened(query, self._corrector)
        self._show = show
        self._warn = warn
        self._nodes: dict[str, LogStream] = {}
        self._files = None if isinstance(job, RemoteJob) else LogStream("", from_files(job.path, self._query))
        self._merged = MergedLog(
            [self._files] if self._files is not None else [], self._corrector, self._since_ns
        )
        self._missing: set[str] = set()  # nodes that failed in the last poll
        self._down_since_s: float | None = None

    def run(self) -> None:
        """Follow the logs until the job ends. Raises RequestFailed if its controller does not come back."""
        while True:
            status = self._poll_status()  # query first, so that lines written before the end are still shown
            live = status is not None and status["live"]
            if status is not None and live:
                self._add_new_nodes(status)
                self._corrector.refresh()
            if live or not self._nodes:  # reading through an unresponsive controller would block
                for line in self._merged.lines():
                    self._show(line)
            over = status is not None and status["exit_code"] is not None
            if over and (isinstance(self._job, RemoteJob) or not live):
                self._show_rest()
                return
            if live:
                self._down_since_s = None
                self._warn_failed()
            elif self._should_stop(status):
                return
            time.sleep(INTERVAL_S if live else DOWN_INTERVAL_S)

    def _poll_status(self) -> Mapping[str, Any] | None:
        try:
            return status_of(self._job, most=1)
        except RequestFailed:
            return None

    def _add_new_nodes(self, status: Mapping[str, Any]) -> None:
        """Add a stream for each new node. A single node that logs to this directory needs none."""
        nodes = live_nodes(status)
        if not isinstance(self._job, RemoteJob) and len(nodes) == 1 and workers_with_logs(self._job.path):
            return
        for node in nodes:
            if node not in self._nodes and self._query.node in (None, node):
                stream = self._nodes[node] = LogStream(node, from_node(self._job, node, self._query))
                if self._files is not None:  # its logs may be local, and already shown
                    stream.cursors = dict(self._files.cursors)
                self._merged.add(stream)

    def _warn_failed(self) -> None:
        failed = {name for name, stream in self._nodes.items() if stream.failed}
        warn_failed_streams([self._nodes[name] for name in sorted(failed - self._missing)], self._warn)
        self._missing = failed

    def _should_stop(self, status: Mapping[str, Any] | None) -> bool:
        """Warn once that the controller is down. Return True, or raise RequestFailed, when it is time to stop."""
        now_s = time.monotonic()
        if self._down_since_s is None:
            self._down_since_s = now_s
            self._warn("the controller is unavailable: output will resume when it is back")
        down_s = now_s - self._down_since_s
        if status is None:
            if down_s >= REMOTE_TIMEOUT_S:
                self._show_rest()
            return down_s >= REMOTE_TIMEOUT_S
        if status["state"] == "lost" and status["again"] is None and down_s >= DEAD_JOB_TIMEOUT_S:
            raise RequestFailed(
                f"the controller of {self._job} died, and the job with it: no end was recorded"
            )
        if down_s >= DOWN_TIMEOUT_S:
            raise RequestFailed(
                f"the controller of {self._job} has been unavailable for {down_s:.0f} s: see keepstep status"
            )
        return False

    def _show_rest(self) -> None:
        """Show the remaining local lines of an ended job, including unterminated ones."""
        if isinstance(self._job, RemoteJob):
            self._warn(f"{self._job} stopped responding: its last lines are in the run directories")
            return
        last = LogStream("", from_files(self._job.path, dataclasses.replace(self._query, whole=False)))
        last.cursors = self._merged.cursors()
        tails = [] if self._nodes else open_saved_tails(self._job, self._query, self._warn)
        for line in MergedLog([last, *tails], self._corrector, self._since_ns).lines():
            self._show(line)
        if self._nodes:  # their lines were streamed already
            warn_remote_logs(self._job, self._query, self._warn, "possibly missing the last lines of")
