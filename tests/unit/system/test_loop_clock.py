"""A daemon's timers keep firing wherever its process is paused."""

import asyncio
import threading
import time

import pytest

from keepstep import clock
from keepstep.system.event_loop import DaemonLoop


@pytest.mark.slow
def test_timers_survive_a_pause_right_after_a_tick(monkeypatch):
    tick = clock.tick

    def tick_and_pause():
        monkeypatch.setattr(clock, "tick", tick)
        tick()
        time.sleep(clock.LARGEST_GAP_S)

    async def has_timer_fired():
        fired = threading.Event()
        asyncio.get_running_loop().call_later(0.01, fired.set)
        return await asyncio.to_thread(fired.wait, 5)

    monkeypatch.setattr(clock, "tick", tick_and_pause)
    with asyncio.Runner(loop_factory=DaemonLoop) as runner:
        assert runner.run(has_timer_fired())
