"""Writes the state machine's decisions to the local ledger and its followers before they are executed.

If the disk is full or does not answer, the job continues, and entries wait in memory until it works again.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from keepstep.controller.failover import Replicator
from keepstep.controller.metrics import EventCounters
from keepstep.core.actions import Persist
from keepstep.core.events import PersistFailed, PersistResumed
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.store import Ledger, LedgerEntry, LedgerWriteFailed, canonical

MAX_BACKLOG_BYTES = 16 << 20
RETRY_S = 1.0
WRITE_TIMEOUT_S = 10.0
CLOSE_TIMEOUT_S = 3600.0  # the entries in memory include the job's end

Items = Sequence[tuple[str, Mapping[str, Any]]]  # the kind and body of each entry


class _DeferredBatch(NamedTuple):
    """The entries of a transaction that failed. `size` is the length of their bodies as JSON."""

    items: Items
    time_ns: int
    size: int


class LedgerWriter:
    """Writes ledger entries in order. `report` is called when writes begin to fail, and when they succeed again."""

    def __init__(
        self,
        ledger: Ledger,
        incidents: IncidentIndex,
        counters: EventCounters,
        replicator: Replicator,
        log_line: Callable[[str, str], None],
        report: Callable[[PersistFailed | PersistResumed], None],
    ) -> None:
        self._ledger, self._incidents, self._counters = ledger, incidents, counters
        self._replicator, self._log_line, self._report = replicator, log_line, report
        self._backlog: deque[_DeferredBatch] = deque()
        self._backlog_bytes = 0
        self._lost = 0  # entries after the backlog
        self._retry_s = 0.0
        self._is_failing = False
        self._timeout_s = WRITE_TIMEOUT_S
        # A write that has timed out cannot be cancelled, so its result is collected before the next one begins.
        self._overdue: asyncio.Task[list[LedgerEntry] | LedgerWriteFailed] | None = None
        self._overdue_batch: _DeferredBatch | None = None  # its entries in the backlog

    async def write(self, entries: Sequence[Persist]) -> None:
        """Write entries durably, or report the failure. Raises `SupersededError`.

        Without entries, this retries those that are waiting, at most once in RETRY_S.
        """
        if not entries and not (self._is_behind() and time.monotonic() >= self._retry_s):
            return
        items: Items = [(entry.kind, entry.body) for entry in entries]
        overdue = self._overdue
        try:
            await self._write_backlog()
            written = await self._append(items) if items else []
        except LedgerWriteFailed as failure:
            if not self._is_failing:
                self._is_failing = True
                self._report(PersistFailed(reason=str(failure)))
            self._retry_s = time.monotonic() + RETRY_S
            self._defer(items)
            if self._overdue is not overdue:
                self._overdue_batch = self._backlog[0] if self._backlog else None
            if items:
                await self._replicator.wait_for_contact()
            return
        if self._is_failing:
            self._is_failing = False
            self._report(PersistResumed(missing=self._counters.entries_lost))
        for line in written:
            self._incidents.read(line)
        await self._replicator.wait_for_commit()

    async def close(self, abort: asyncio.Event) -> None:
        """Try the waiting entries once more. `abort` ends the wait for storage that does not answer."""
        if self._overdue is not None and not self._overdue.done() and not abort.is_set():
            self._log_line(f"waiting for the storage of {self._ledger.path}", "warning")
            aborted = asyncio.create_task(abort.wait())
            waits: set[asyncio.Future[Any]] = {self._overdue, aborted}
            await asyncio.wait(waits, timeout=CLOSE_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
            aborted.cancel()
        if not abort.is_set():
            self._timeout_s = CLOSE_TIMEOUT_S
        try:
            await self._write_backlog()
        except LedgerWriteFailed:
            missing = self._lost + sum(len(batch.items) for batch in self._backlog)
            self._log_line(f"the ledger is still not writable: {missing} entries are missing", "error")

    def _is_behind(self) -> bool:
        return bool(self._backlog or self._lost or self._overdue)

    async def _append(self, items: Items, time_ns: int | None = None) -> list[LedgerEntry]:
        writing = asyncio.create_task(self._append_in_thread(items, time_ns))
        await asyncio.wait({writing}, timeout=self._timeout_s)
        if not writing.done():
            self._overdue = writing
            raise self._timeout_error()
        if isinstance(result := writing.result(), LedgerWriteFailed):
            raise result
        return result

    async def _append_in_thread(
        self, items: Items, time_ns: int | None
    ) -> list[LedgerEntry] | LedgerWriteFailed:
        try:
            written = await asyncio.to_thread(self._ledger.append_all, items, time_ns)
        except LedgerWriteFailed as failure:
            return failure
        self._replicator.on_written(written)
        return written

    def _timeout_error(self) -> LedgerWriteFailed:
        return LedgerWriteFailed(f"cannot write {self._ledger.path}: no answer within {self._timeout_s:g} s")

    def _collect_overdue(self) -> None:
        """Take the entries that were written late off the backlog. Raises LedgerWriteFailed while that write runs."""
        if self._overdue is None:
            return
        if not self._overdue.done():
            raise self._timeout_error()
        if self._overdue_batch is not None and not isinstance(self._overdue.result(), LedgerWriteFailed):
            self._backlog_bytes -= self._backlog.popleft().size
        self._overdue = None

    def _defer(self, items: Items) -> None:
        """Keep entries for a later attempt. Past the limit, all further ones are lost, which leaves one gap."""
        # Membership may change only one committed entry at a time. The replicator proposes the change again.
        texts = [(kind, canonical(body)) for kind, body in items if body.get("about") != "deputies"]
        if not texts:
            return
        copies: Items = [(kind, json.loads(text)) for kind, text in texts]
        batch = _DeferredBatch(copies, time.time_ns(), sum(len(text) for _, text in texts))
        for kind, body in copies:
            self._incidents.add(kind, body, batch.time_ns / 1e9)
        if not self._lost and self._backlog_bytes + batch.size <= MAX_BACKLOG_BYTES:
            self._backlog.append(batch)
            self._backlog_bytes += batch.size
            return
        if not self._lost:
            limit = f"{MAX_BACKLOG_BYTES >> 20} MiB"
            self._log_line(f"over {limit} of entries wait for the ledger: further ones are lost", "error")
        self._lost += len(copies)
        self._counters.entries_lost += len(copies)

    async def _write_backlog(self) -> None:
        """Write the waiting entries with their original times. Raises LedgerWriteFailed."""
        if not self._is_behind():
            return
        self._collect_overdue()
        while self._backlog:
            await self._append(self._backlog[0].items, self._backlog[0].time_ns)
            self._backlog_bytes -= self._backlog.popleft().size
        if self._lost:
            await self._append(
                [("note", {"text": f"{self._lost} entries before this one could not be written"})]
            )
        self._log_line(f"the ledger is writable again ({self._lost or 'no'} entries are missing)", "warning")
        self._lost = 0
