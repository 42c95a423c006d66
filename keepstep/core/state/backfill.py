"""State of backfill jobs. The rules are in `keepstep.core.scheduling.backfill`."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.state.nodes import UNDATED

MOST_WAITING = 1000  # in the queue
KEPT_ENDED = 100  # finished jobs kept for `keepstep fill list`


class FillStage(enum.StrEnum):
    """The lifecycle stage of a backfill job."""

    QUEUED = "queued"
    RUNNING = "running"
    LEAVING = "leaving"  # told to stop, because its slot is needed or it was removed
    DONE = "done"  # exited on its own with status 0
    FAILED = "failed"
    REMOVED = "removed"


@dataclass(slots=True, kw_only=True)
class FillJob:
    """One queued command. `runs` counts its starts and `evicted` its evictions."""

    number: int
    command: tuple[str, ...]
    directory: str
    priority: int = 0
    by: str = ""
    stage: FillStage = FillStage.QUEUED
    node: str = ""
    slot: int = -1
    runs: int = 0
    evicted: int = 0
    status: int | None = None
    detail: str = ""
    removed: bool = False  # do not requeue it when it stops
    leaving_since_s: float = UNDATED

    @property
    def place(self) -> tuple[str, int]:
        return self.node, self.slot

    @property
    def on_slot(self) -> bool:
        return self.stage in (FillStage.RUNNING, FillStage.LEAVING)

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


def fill_from_body(body: dict[str, Any]) -> FillJob:
    """Parse a ledger entry. Raises KeyError, TypeError or ValueError if it is malformed."""
    return FillJob(
        number=int(body["fill"]),
        command=tuple(str(word) for word in body["command"]),
        directory=str(body["directory"]),
        priority=int(body["priority"]),
        by=str(body["by"]),
        stage=FillStage(body["stage"]),
        node=str(body["node"]),
        slot=int(body["slot"]),
        runs=int(body["runs"]),
        evicted=int(body["evicted"]),
        status=None if body["status"] is None else int(body["status"]),
        detail=str(body["detail"]),
        removed=bool(body["removed"]),
    )


@dataclass(slots=True)
class FillBook:
    """All backfill jobs, by number. `version` changes whenever a slot is taken or freed."""

    jobs: dict[int, FillJob] = field(default_factory=dict)
    next_number: int = 1
    version: int = 0
    _borrowed: tuple[int, dict[tuple[str, int], FillJob]] = (-1, {})

    def keep(self, job: FillJob) -> None:
        """Store a new or changed job, and drop the oldest finished ones."""
        self.jobs[job.number] = job
        self.next_number = max(self.next_number, job.number + 1)
        self.version += 1
        over = [one.number for one in self.jobs.values() if not one.on_slot and not self._waits(one)]
        for number in over[: max(0, len(over) - KEPT_ENDED)]:
            del self.jobs[number]

    @property
    def borrowed(self) -> dict[tuple[str, int], FillJob]:
        """Map of (node, slot) to the backfill job that occupies it."""
        if self._borrowed[0] != self.version:
            self._borrowed = (self.version, {job.place: job for job in self.jobs.values() if job.on_slot})
        return self._borrowed[1]

    def queued(self) -> list[FillJob]:
        """Return the queued jobs in start order."""
        waiting = [job for job in self.jobs.values() if self._waits(job)]
        return sorted(waiting, key=lambda job: (-job.priority, job.number))

    @staticmethod
    def _waits(job: FillJob) -> bool:
        return job.stage is FillStage.QUEUED
