"""The event loop of controllers, agents and launchers, whose timeouts leave out the pauses of the process.

Code on this loop touches no file that may be on a file server, starts no program and imports no module. It uses
`asyncio.to_thread` for that, or a `LoopFileThread` if the calls must keep their order.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import errno
import logging
import queue
import selectors
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, TypeVar, TypeVarTuple

from keepstep import clock
from keepstep.system.file_thread import FileThread

MAX_THREADS_PER_FUNCTION = 16
EXIT_WAIT_S = 5.0

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class _DaemonThreads:
    """Replaces asyncio's thread pool, which calls on dead storage would exhaust, and which is joined at exit.

    Each function has its own limit. Further calls of it wait for a thread, and leave nothing behind if cancelled.
    """

    def __init__(self) -> None:
        self.running: set[asyncio.Future[Any]] = set()
        self._limits: dict[str, asyncio.Semaphore] = defaultdict(
            partial(asyncio.Semaphore, MAX_THREADS_PER_FUNCTION)
        )
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._count = 0

    async def call(self, function: Callable[[], T]) -> T:
        limit = self._limits[_name_of(function)]
        await limit.acquire()
        if len(self.running) == self._count:
            try:
                threading.Thread(target=self._work, name="keepstep-blocking", daemon=True).start()
            except RuntimeError:  # the user's limit of processes is reached
                limit.release()
                raise
            self._count += 1
        result: Future[T] = Future()
        running = asyncio.wrap_future(result)
        self.running.add(running)
        running.add_done_callback(self.running.discard)
        running.add_done_callback(lambda _: limit.release())
        self._calls.put(partial(call_into, result, function))
        return await outcome_of(running)

    def close(self) -> None:
        for _ in range(self._count):
            self._calls.put(None)

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            call()
            del call  # an idle thread must not keep its last result alive


def _name_of(function: Callable[..., object]) -> str:
    while isinstance(function, partial):
        # `asyncio.to_thread` passes its function as the first argument of `Context.run`.
        has_context = isinstance(getattr(function.func, "__self__", None), contextvars.Context)
        function = function.args[0] if has_context else function.func
    return getattr(function, "__qualname__", "")


def call_into(result: Future[T], function: Callable[[], T]) -> None:
    """Call `function`, and give its return value or exception to `result`."""
    try:
        value = function()
    except BaseException as error:
        result.set_exception(error)
    else:
        result.set_result(value)


async def outcome_of(call: asyncio.Future[T], undo: Callable[[T], object] = lambda _: None) -> T:
    """Await a call that cannot be interrupted. If the wait is cancelled, pass its late result to `undo`."""

    def discard(_: object) -> None:
        if not call.cancelled() and call.exception() is None:
            undo(call.result())

    try:
        await asyncio.wait([call])
    except asyncio.CancelledError:
        call.add_done_callback(discard)
        raise
    return call.result()


def in_background(function: Callable[..., object], *arguments: object) -> None:
    """Begin a call in a thread, and ignore its outcome."""
    call = asyncio.get_running_loop().run_in_executor(None, function, *arguments)
    call.add_done_callback(lambda _: call.cancelled() or call.exception())


async def result_within(timeout_s: float, function: Callable[..., T], *arguments: object) -> T | None:
    """Call `function` in a thread. After `timeout_s`, leave it running and return None."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await asyncio.to_thread(function, *arguments)
    return None


class LoopFileThread(FileThread):
    """A `FileThread` for an event loop, which may await a call but is never blocked by one."""

    _caller_waits = False

    def run(self, function: Callable[[], object], size_bytes: int = 0, *, waits: bool = True) -> bool:
        is_queued = super().run(function, size_bytes, waits=waits)
        if not is_queued:
            logging.getLogger(__name__).warning("%s drops a call: its storage does not respond", self._name)
        return is_queued

    async def call(self, function: Callable[[], T], timeout_s: float, size_bytes: int = 0) -> T:
        """Return the result of `function`. Raises OSError. After a TimeoutError, the call stays queued."""
        result: Future[T] = Future()
        if not self.run(partial(call_into, result, function), size_bytes):
            raise OSError(errno.ENOBUFS, "too many calls wait for the storage")
        if result.done():
            return result.result()
        try:
            async with asyncio.timeout(timeout_s):
                return await outcome_of(asyncio.wrap_future(result))
        except TimeoutError:
            raise TimeoutError(f"the storage has not answered for {timeout_s:g} s") from None

    async def catch_up(self) -> None:
        """Wait briefly for the queued calls, by the rules of `FileThread.run`."""
        if not self.is_idle and not self._is_behind:
            try:
                await self.call(lambda: None, self._wait_s())
            except OSError:
                self._is_behind = True

    async def finish(self, timeout_s: float) -> bool:
        """Wait for the queued calls, and return False on timeout. Later calls are not made."""
        try:
            await self.call(lambda: None, timeout_s)
        except OSError:
            return False
        finally:
            self._calls.put(None)
        return True


class DaemonLoop(asyncio.SelectorEventLoop):
    """An event loop that runs on `clock.running_s`, and is that clock's watcher.

    A blocked or starved loop reads no messages, so the clock stops then too, for all threads. A wait that blocks
    the loop must therefore use `clock.wait`, or take its deadline from `time.monotonic`.
    """

    def __init__(self, selector: selectors.BaseSelector | None = None) -> None:
        self._threads = _DaemonThreads()
        super().__init__(selector)

    def run_in_executor(self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        if executor is not None:
            return super().run_in_executor(executor, func, *args)
        return self.create_task(self._threads.call(partial(func, *args)))

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Wait up to EXIT_WAIT_S for the calls that have begun."""
        if self._threads.running:
            await asyncio.wait(self._threads.running, timeout=EXIT_WAIT_S)

    def close(self) -> None:
        super().close()
        self._threads.close()

    def time(self) -> float:
        return clock.running_s()

    def run_forever(self) -> None:
        with clock.watched():
            self._tick()
            try:
                super().run_forever()
            finally:
                self._next_tick.cancel()

    def _tick(self) -> None:
        # The agent's pollers also wake at multiples of their intervals, so they share this wakeup.
        self._next_tick = self.call_later(clock.TICK_S - time.monotonic() % clock.TICK_S, self._tick)
        # This comes last. Otherwise a pause in between would put the next tick beyond the time at which the clock stops.
        clock.tick()
