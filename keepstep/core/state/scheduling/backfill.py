"""State of backfill jobs. The rules are in `keepstep.core.job.scheduling.backfill`."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Any

MAX_QUEUED = 1000  # in the queue
MAX_FINISHED = 100  # finished jobs kept for `keepstep fill list`


class BackfillStage(enum.StrEnum):
    """The lifecycle stage of a backfill job."""

    QUEUED = "queued"
    RUNNING = "running"
    LEAVING = "leaving"  # told to stop, because its slot is needed or it was removed
    DONE = "done"  # exited on its own with status 0
    FAILED = "failed"
    REMOVED = "removed"


@dataclass(slots=True, kw_only=True)
class BackfillJob:
    """One queued command. `runs` counts its starts and `evicted` its evictions."""

    number: int
    command: tuple[str, ...]
    directory: str
    priority: int = 0
    by: str = ""
    stage: BackfillStage = BackfillStage.QUEUED
    node: str = ""
    slot: int = -1
    runs: int = 0
    evicted: int = 0
    status: int | None = None
    detail: str = ""
    removed: bool = False  # do not requeue it when it stops

    @property
    def place(self) -> tuple[str, int]:
        return self.node, self.slot

    @property
    def on_slot(self) -> bool:
        return self.stage in (BackfillStage.RUNNING, BackfillStage.LEAVING)

    def body(self) -> dict[str, Any]:
        """Return the JSON form used by the ledger and `status`."""
        return {
            "fill": self.number,
            "command": list(self.command),
            "directory": self.directory,
            "priority": self.priority,
            "by": self.by,
            "stage": self.stage.value,
            "node": self.node,
            "slot": self.slot,
            "runs": self.runs,
            "evicted": self.evicted,
            "status": self.status,
            "detail": self.detail,
            "removed": self.removed,
        }


def backfill_from_body(body: dict[str, Any]) -> BackfillJob:
    """Parse a ledger entry. Raises KeyError, TypeError or ValueError if it is malformed."""
    return BackfillJob(
        number=int(body["fill"]),
        command=tuple(str(word) for word in body["command"]),
        directory=str(body["directory"]),
        priority=int(body["priority"]),
        by=str(body["by"]),
        stage=BackfillStage(body["stage"]),
        node=str(body["node"]),
        slot=int(body["slot"]),
        runs=int(body["runs"]),
        evicted=int(body["evicted"]),
        status=None if body["status"] is None else int(body["status"]),
        detail=str(body["detail"]),
        removed=bool(body["removed"]),
    )


@dataclass(slots=True)
class BackfillQueue:
    """All backfill jobs, by number. `version` changes whenever a slot is taken or freed."""

    jobs: dict[int, BackfillJob] = field(default_factory=dict)
    next_number: int = 1
    version: int = 0
    _by_slot: tuple[int, dict[tuple[str, int], BackfillJob]] = (-1, {})

    def keep(self, job: BackfillJob) -> None:
        """Store a new or changed job, and drop the oldest finished ones."""
        self.jobs[job.number] = job
        self.next_number = max(self.next_number, job.number + 1)
        self.version += 1
        over = [one.number for one in self.jobs.values() if not one.on_slot and not self._waits(one)]
        for number in over[: max(0, len(over) - MAX_FINISHED)]:
            del self.jobs[number]

    @property
    def by_slot(self) -> dict[tuple[str, int], BackfillJob]:
        """Map of (node, slot) to the backfill job that occupies it."""
        if self._by_slot[0] != self.version:
            self._by_slot = (self.version, {job.place: job for job in self.jobs.values() if job.on_slot})
        return self._by_slot[1]

    def queued(self) -> list[BackfillJob]:
        """Return the queued jobs in start order."""
        waiting = [job for job in self.jobs.values() if self._waits(job)]
        return sorted(waiting, key=lambda job: (-job.priority, job.number))

    @staticmethod
    def _waits(job: BackfillJob) -> bool:
        return job.stage is BackfillStage.QUEUED
