"""Records the fleet monitor's clock estimates in the run directory, for correcting the nodes' timestamps."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from pathlib import Path
from typing import Any

from keepstep.core.network.summary import Summary
from keepstep.core.network.timeline import ClockHistory
from keepstep.ledger.clocks import FILE, parse_history, read_stored_history, write_history

SAVE_INTERVAL_S = 5.0
CLOSE_TIMEOUT_S = 3.0

log = logging.getLogger("keepstep.controller")


class ClockRecorder:
    """Continues the history of an earlier controller, if there is one. Writes never block the event loop."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        try:
            self._history = parse_history(read_stored_history(run_dir))
        except (OSError, ValueError) as error:
            log.warning("starting a new %s, because the old one cannot be read: %s", FILE, error)
            self._history = ClockHistory()
        self._saved_s = -math.inf
        self._saving: asyncio.Task[None] | None = None
        self._failing = False

    def add(self, summary: Summary) -> None:
        """Record one window. Must be called in the event loop."""
        if summary.reference is None or not summary.clocks:
            return
        now_s = time.monotonic()
        self._history.add(summary.reference, summary.clocks, now_s)
        if now_s - self._saved_s >= SAVE_INTERVAL_S and (self._saving is None or self._saving.done()):
            self._saved_s = now_s
            self._saving = self._start_saving()

    async def close(self) -> None:
        """Save the latest estimates, unless the disk hangs."""
        if self._saving is not None:
            await asyncio.wait([self._saving], timeout=CLOSE_TIMEOUT_S)
            if self._saving.done():
                await asyncio.wait([self._start_saving()], timeout=CLOSE_TIMEOUT_S)

    def _start_saving(self) -> asyncio.Task[None]:
        return asyncio.create_task(asyncio.to_thread(self._write, self._history.to_json()))

    def _write(self, value: dict[str, Any]) -> None:
        try:
            write_history(self._run_dir, value)
        except OSError as error:
            if not self._failing:
                log.warning("cannot write %s: %s", self._run_dir / FILE, error.strerror)
            self._failing = True
        else:
            self._failing = False
