"""What an agent does side by side: the first failure ends all of it. It does not know what the work is.

One clock for everything here that looks round at regular times: who looks equally often looks together.

Beside ranks that use every core each waking costs them more than the look itself, since the caches are theirs.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine
from typing import Any


class Tasks:
    """The agent's running tasks, and the word that it is over. Use it in one loop."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[None]] = set()
        self._wanted: set[asyncio.Task[None]] = set()
        self._over = asyncio.Event()
        self._failure: Exception | None = None

    def spawn(self, work: Coroutine[Any, Any, None], *, wanted: bool = False) -> asyncio.Task[None]:
        """Begin with it now. Should it raise, everything is over. `wanted`: `finish` waits for its result."""
        task = asyncio.create_task(work)
        self._running.add(task)
        if wanted:
            self._wanted.add(task)
        task.add_done_callback(self._done)
        return task

    def end(self, error: Exception | None = None) -> None:
        """It is over, in order or because of `error`; of several errors the first counts."""
        self._failure = self._failure or error
        self._over.set()

    async def until_over(self) -> None:
        """Wait for `end`, or for the first failure."""
        await self._over.wait()

    async def finish(self, timeout_s: float) -> None:
        """Give wanted work so long to come to its end."""
        if self._wanted:
            await asyncio.wait(self._wanted, timeout=timeout_s)

    async def cancel(self) -> None:
        """Cancel what still runs, and wait until it has ended."""
        left = list(self._running)
        for task in left:
            task.cancel()
        await asyncio.gather(*left, return_exceptions=True)

    def raise_failure(self) -> None:
        """Raises what ended it, if that was a failure."""
        if self._failure is not None:
            raise self._failure

    def _done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        self._wanted.discard(task)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception):
            self.end(error)


async def tick(interval_s: float, least_s: float = 0.0) -> None:
    """Sleep until the clock stands at the next multiple of `interval_s`, and for `least_s` at least."""
    await asyncio.sleep(max(least_s, interval_s - time.monotonic() % interval_s))
