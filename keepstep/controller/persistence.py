"""What the machine decides, written down: on our own disk, and on those of the deputies, before it is carried out.

A disk that takes nothing more costs the entries, never the job.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from keepstep.controller.failover import Deputies
from keepstep.controller.metrics import Meter
from keepstep.core.actions import Persist
from keepstep.ledger.incidents import IncidentBook
from keepstep.ledger.store import Ledger, LedgerWriteFailed


class Bookkeeping:
    """Writes entries in order. `failed(reason)` is told once per stretch in which the disk takes none."""

    def __init__(
        self,
        ledger: Ledger,
        incidents: IncidentBook,
        meter: Meter,
        deputies: Deputies,
        say: Callable[[str, str], None],
        failed: Callable[[str], None],
    ) -> None:
        self._ledger, self._incidents, self._meter = ledger, incidents, meter
        self._deputies, self._say, self._failed = deputies, say, failed
        self._lost = 0
        self._disk = ThreadPoolExecutor(1, "keepstep-ledger")

    async def write(self, entries: Sequence[Persist]) -> None:
        """Durable on return, or `failed` was told. Raises Superseded."""
        if not entries:
            return
        items = [(entry.kind, entry.body) for entry in entries]
        if self._lost:
            items.insert(0, ("note", {"text": f"{self._lost} entries before this one could not be written"}))
        try:
            # A slow disk must not keep the agent's connection waiting, hence the thread.
            written = await asyncio.get_running_loop().run_in_executor(
                self._disk, self._ledger.append_all, items
            )
        except LedgerWriteFailed as failure:
            if not self._lost:
                self._failed(str(failure))
            self._lost += len(entries)
            self._meter.entries_lost += len(entries)
            for entry in entries:
                self._incidents.add(entry.kind, entry.body, time.time())
            return
        for line in written:
            self._incidents.read(line)
        if self._lost:
            self._say(f"the ledger can be written again ({self._lost} entries are missing)", "warning")
        self._lost = 0
        self._deputies.wrote(written)
        await self._deputies.settle()

    def close(self) -> None:
        """Everything is written; nothing is, afterwards."""
        self._disk.shutdown(wait=True)
