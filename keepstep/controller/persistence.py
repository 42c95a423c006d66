"""Writes the state machine's decisions to the local ledger and its followers before they are executed.

If the disk is full, entries are lost but the job continues.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from keepstep.controller.failover import Replicator
from keepstep.controller.metrics import EventCounters
from keepstep.core.actions import Persist
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.store import Ledger, LedgerWriteFailed


class LedgerWriter:
    """Writes ledger entries in order. `failed(reason)` is called once at the start of each run of failed
    writes.
    """

    def __init__(
        self,
        ledger: Ledger,
        incidents: IncidentIndex,
        counters: EventCounters,
        replicator: Replicator,
        log_line: Callable[[str, str], None],
        failed: Callable[[str], None],
    ) -> None:
        self._ledger, self._incidents, self._counters = ledger, incidents, counters
        self._replicator, self._log_line, self._failed = replicator, log_line, failed
        self._lost = 0
        self._executor = ThreadPoolExecutor(1, "keepstep-ledger")

    async def write(self, entries: Sequence[Persist]) -> None:
        """Write entries durably, or report the failure through `failed`. Raises `SupersededError`."""
        if not entries:
            return
        items = [(entry.kind, entry.body) for entry in entries]
        if self._lost:
            items.insert(0, ("note", {"text": f"{self._lost} entries before this one could not be written"}))
        try:
            # Write in a thread, so that a slow disk does not block the agent connections.
            written = await asyncio.get_running_loop().run_in_executor(
                self._executor, self._ledger.append_all, items
            )
        except LedgerWriteFailed as failure:
            if not self._lost:
                self._failed(str(failure))
            self._lost += len(entries)
            self._counters.entries_lost += len(entries)
            for entry in entries:
                self._incidents.add(entry.kind, entry.body, time.time())
            return
        for line in written:
            self._incidents.read(line)
        if self._lost:
            self._log_line(f"the ledger is writable again ({self._lost} entries are missing)", "warning")
        self._lost = 0
        self._replicator.on_written(written)
        await self._replicator.wait_for_commit()

    def close(self) -> None:
        """Wait for pending writes and shut down the writer thread."""
        self._executor.shutdown(wait=True)
