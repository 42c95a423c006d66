"""Follow a job across restarts and failovers of its controller."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from keepstep.client.job import Job, RemoteJob, RequestFailed, status_of
from keepstep.client.views.status import controller_down_lines


@dataclass(frozen=True, slots=True, kw_only=True)
class JobStatus:
    """A job's status, and the `job` to query for more.

    While the controller is down, `status` is the last one known, and `notices` say why and what to do.
    """

    job: Job
    status: dict[str, Any]
    connection: Literal["live", "down", "ended"]
    notices: Sequence[str] = ()


class JobFollower:
    """Finds the current controller of a job. Only a run directory can lead to one at a new address."""

    def __init__(self, origin: Job) -> None:
        self._origin = origin
        self._successor: RemoteJob | None = None
        self._newest_local: Path | None = None
        self._last_live: JobStatus | None = None

    def poll(self) -> JobStatus:
        """Return the job's current state. Raises KeepstepError if nothing is known about it."""
        snapshot = self._query()
        if snapshot.connection == "live":
            self._last_live = snapshot
        elif snapshot.connection == "down" and self._last_live is not None:
            status = self._last_live.status
            if status["exit_code"] is not None:  # it exited in order, and its ledger is not here
                return replace(self._last_live, connection="ended")
            if status["started_s"] == snapshot.status["started_s"]:
                news = {key: snapshot.status.get(key) for key in ("state", "outcome", "queue")}
                return replace(snapshot, status={**status, **news, "live": False})
        return snapshot

    def _query(self) -> JobStatus:
        if isinstance(self._origin, RemoteJob):
            return self._query_remote(self._origin)
        run = self._origin.latest()
        if run.path != self._newest_local:  # the new controller shares this directory
            self._newest_local, self._successor = run.path, None
        if (snapshot := self._query_successor()) is not None:
            return snapshot
        status = status_of(run)
        if status["live"] or status["exit_code"] is not None:
            self._successor = None
            return JobStatus(job=run, status=status, connection="live" if status["live"] else "ended")
        if (url := status.get("goes_on_at")) and (address := run.address(dead=True)) is not None:
            self._successor = RemoteJob(replace(address, url=url, named=False))
            if (snapshot := self._query_successor()) is not None:
                return snapshot
        if self._successor is not None:
            return self._query_remote(self._successor)
        notices = [line.strip() for line in controller_down_lines(status)]
        return JobStatus(job=run, status=status, connection="down", notices=notices)

    def _query_successor(self) -> JobStatus | None:
        if self._successor is None:
            return None
        with contextlib.suppress(RequestFailed):
            return JobStatus(job=self._successor, status=status_of(self._successor), connection="live")
        return None

    def _query_remote(self, job: RemoteJob) -> JobStatus:
        try:
            return JobStatus(job=job, status=status_of(job), connection="live")
        except RequestFailed as error:
            if self._last_live is None:
                raise
            status = {**self._last_live.status, "state": "unreachable"}
            notices = [str(error), "The job has ended, or its controller is down."]
            return JobStatus(job=job, status=status, connection="down", notices=notices)
