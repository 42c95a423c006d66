"""Keeps the controller and the record of excluded machines in step.

The record is on a shared file system, so all access after the start is in a thread. While it cannot be written,
this job's changes wait in memory and already apply.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import Callable, Mapping
from typing import Any

from keepstep.core.actions import ExcludeMachine, LiftExclusion
from keepstep.core.events import ExclusionsChanged
from keepstep.core.types import Exclusion
from keepstep.ledger.exclusions import ExclusionRecord, new_exclusion

POLL_S = 10.0
CLOSE_TIMEOUT_S = 5.0


class ExclusionSync:
    """Executes the state machine's changes, and tells it of those that other jobs or expiry have made.

    Args:
        put: Queues an event. The constructor queues the record's contents, so they precede every agent.
    """

    def __init__(
        self,
        record: ExclusionRecord,
        job: str,
        put: Callable[[ExclusionsChanged], None],
        log_line: Callable[[str, str], None],
    ) -> None:
        self._record = record
        self._job = job
        self._put = put
        self._log_line = log_line
        self._known: dict[str, Exclusion] = {}
        self._unwritten: dict[str, Exclusion | None] = {}  # None: the exclusion is lifted
        self._has_work = asyncio.Event()
        self._problems: list[str] = []  # filled by the thread
        self._logged: set[str] = set()
        self._apply(self._exchange({}), {})
        self._put(ExclusionsChanged(current=tuple(self._known.values())))

    def rows(self) -> list[dict[str, Any]]:
        """Return the exclusions for the status."""
        return [dataclasses.asdict(self._known[machine]) for machine in sorted(self._known)]

    def execute(self, action: ExcludeMachine | LiftExclusion) -> None:
        exclusion = None
        if isinstance(action, ExcludeMachine):
            earlier = self._known.get(action.machine)
            manual = action.manual or bool(earlier and earlier.manual and not earlier.repaired)
            exclusion = new_exclusion(action.machine, action.reason, self._job, manual=manual)
            self._known[action.machine] = exclusion
        else:
            self._known.pop(action.machine, None)
        self._unwritten[action.machine] = exclusion
        self._put(ExclusionsChanged(current=tuple(self._known.values())))
        self._has_work.set()

    async def run(self) -> None:
        """Write and read the record until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._has_work.wait(), POLL_S)
            self._has_work.clear()
            await self.synchronize()

    async def synchronize(self) -> None:
        changes = dict(self._unwritten)
        self._apply(await asyncio.to_thread(self._exchange, changes), changes)

    async def close(self) -> None:
        """Write what is left. The fault that has ended a job is the one that its next run must know."""
        if self._unwritten:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.synchronize(), CLOSE_TIMEOUT_S)

    def _exchange(self, changes: Mapping[str, Exclusion | None]) -> dict[str, Exclusion] | None:
        """Write the changes, and return the record's contents, or None after an error."""
        try:
            for machine, exclusion in changes.items():
                if exclusion is None:
                    self._record.remove(machine)
                else:
                    self._record.write(exclusion)
            return self._record.read(self._problems.append)
        except OSError as error:
            self._problems.append(
                f"cannot use --exclusions-dir {self._record.directory} ({error.strerror}): "
                "later runs may not know which nodes this one has excluded"
            )
            return None

    def _apply(self, stored: Mapping[str, Exclusion] | None, written: Mapping[str, Exclusion | None]) -> None:
        while self._problems:
            if (problem := self._problems.pop(0)) not in self._logged:
                self._logged.add(problem)
                self._log_line(problem, "warning")
        if stored is None:
            stored = self._known
        else:
            # A machine may have changed again while the thread was writing.
            self._unwritten = dict(self._unwritten.items() - written.items())
        merged = {**stored, **self._unwritten}
        current = {machine: item for machine, item in merged.items() if item and time.time() < item.until_s}
        if current != self._known:
            ended = tuple(sorted(self._known.keys() - current.keys()))
            self._known = current
            self._put(ExclusionsChanged(current=tuple(current.values()), ended=ended))
