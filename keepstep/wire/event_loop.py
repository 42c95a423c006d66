"""The event loop of controllers, agents and launchers, whose timeouts leave out the pauses of the process."""

from __future__ import annotations

import asyncio
import time

from keepstep import clock


class DaemonLoop(asyncio.SelectorEventLoop):
    """An event loop that runs on `clock.running_s`, and is that clock's watcher.

    A blocked or starved loop reads no messages, so the clock stops then too, for all threads. A wait that blocks
    the loop must therefore use `clock.wait`, or take its deadline from `time.monotonic`.
    """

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
        clock.tick()
        # The agent's pollers also wake at multiples of their intervals, so they share this wakeup.
        self._next_tick = self.call_later(clock.TICK_S - time.monotonic() % clock.TICK_S, self._tick)
