"""The agent's background tasks and the timer for periodic polling.

`tick` aligns pollers with the same interval so that they wake up together. When the ranks use every core,
each wakeup evicts their caches, which costs more than the poll itself.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine
from typing import Any


class TaskSet:
    """A group of tasks that ends at the first failure. Use it from a single event loop."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[None]] = set()
        self._wanted: set[asyncio.Task[None]] = set()
        self._ended = asyncio.Event()
        self._failure: Exception | None = None

    def spawn(self, work: Coroutine[Any, Any, None], *, wanted: bool = False) -> asyncio.Task[None]:
        """Start a task. If it raises, the group ends. `finish` waits for tasks that are `wanted`."""
        task = asyncio.create_task(work)
        self._running.add(task)
        if wanted:
            self._wanted.add(task)
        task.add_done_callback(self._done)
        return task

    def end(self, error: Exception | None = None) -> None:
        """End the group, optionally with an error. Only the first error is kept."""
        self._failure = self._failure or error
        self._ended.set()

    async def wait_ended(self) -> None:
        """Wait for `end` or the first failure."""
        await self._ended.wait()

    async def finish(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` seconds for the `wanted` tasks."""
        if self._wanted:
            await asyncio.wait(self._wanted, timeout=timeout_s)

    async def cancel(self) -> None:
        """Cancel the remaining tasks and wait for them."""
        left = list(self._running)
        for task in left:
            task.cancel()
        await asyncio.gather(*left, return_exceptions=True)

    def raise_failure(self) -> None:
        """Raise the error that ended the group, if any."""
        if self._failure is not None:
            raise self._failure

    def _done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        self._wanted.discard(task)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception):
            self.end(error)


async def tick(interval_s: float, min_s: float = 0.0) -> None:
    """Sleep until the next multiple of `interval_s` on the monotonic clock, but for at least `min_s`."""
    await asyncio.sleep(max(min_s, interval_s - time.monotonic() % interval_s))
