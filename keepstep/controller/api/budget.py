"""`WorkBudget`, which limits the CPU time that clients get in the event loop.

The controller decides, and talks to its agents, in the same loop that serves the API. That work never waits for a
budget. Clients work in short rounds between it, and pause when they have used their share.

Work is measured in the thread's CPU time. On a busy machine, elapsed time would charge clients for other processes.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections import deque
from collections.abc import Hashable

SHARE = 0.2  # of a core
BURST_S = 0.25  # unused time that is kept, so that an occasional request never pauses
ROUND_S = 0.002
MAX_ROUND_S = 0.05
MAX_PAUSE_S = 2.0  # after a very long turn. Commands wait 5 s for a response.
# The budget counts as exhausted for this long after a pause, and while more tasks than this wait.
EXHAUSTED_S = 1.0
EXHAUSTED_WAITING = 32


class WorkBudget:
    """Gives turns to tasks. Each queue is served for at most a round, and then waits for all others.

    The queues share time, not turns. With a turn each, short turns would pile up beside work that fills its rounds.

    A turn lasts from the return of `take_turn` until the task next suspends. It cannot be interrupted, so long work
    must call `take_turn` repeatedly.
    """

    def __init__(self) -> None:
        self._queues: dict[Hashable, deque[asyncio.Event]] = {}  # the one that was served last comes last
        self._balance_s = BURST_S
        self._updated_s = time.monotonic()
        self._pause_ends_s = -math.inf
        self._has_round = False  # one is scheduled or running
        self._round_began_s = self._round_ends_s = -math.inf  # in CPU time
        self._waiting = 0
        self._turns = 0  # in the latest round
        self._iteration_s = 0.0  # the time that other work took just before the last round
        self._turn: tuple[object, Hashable] | None = None  # the task and queue of the round's latest turn

    @property
    def is_exhausted(self) -> bool:
        """Whether clients ask for more than they get."""
        return self._waiting > EXHAUSTED_WAITING or time.monotonic() < self._pause_ends_s + EXHAUSTED_S

    async def take_turn(self, key: Hashable) -> None:
        """Wait for a turn in the queue `key`. A task that has one continues while the round lasts, or else is first."""
        turn = (asyncio.current_task(), key)
        if turn == self._turn and time.thread_time() < self._round_ends_s:
            self._turns += 1
            return
        queue = self._queues.setdefault(key, deque())
        woken = asyncio.Event()
        queue.insert(0 if turn == self._turn else len(queue), woken)
        if not self._has_round:
            asyncio.get_running_loop().call_soon(self._schedule_round)  # once this task waits
        self._waiting += 1
        try:
            while await woken.wait() and time.thread_time() >= self._round_ends_s:
                woken.clear()  # the tasks before this one have used up the round
        finally:
            self._waiting -= 1
            queue.remove(woken)
            del self._queues[key]
            if queue:
                self._queues[key] = queue
        self._turn = turn
        self._turns += 1

    def charge(self, cost_s: float) -> None:
        """Count work that was done outside a turn. A negative cost gives time back."""
        now_s = time.monotonic()
        balance_s = min(BURST_S, self._balance_s + SHARE * (now_s - self._updated_s)) - cost_s
        self._balance_s = max(-SHARE * MAX_PAUSE_S, min(BURST_S, balance_s))
        self._updated_s = now_s

    def _schedule_round(self) -> None:
        if self._has_round or not self._queues:
            return
        self._has_round = True
        self.charge(0.0)
        if self._balance_s >= 0:
            self._wake_tasks()
            return
        pause_s = -self._balance_s / SHARE
        self._pause_ends_s = time.monotonic() + pause_s
        asyncio.get_running_loop().call_later(pause_s, self._wake_tasks)

    def _wake_tasks(self) -> None:
        """Start a round in the loop's next iteration.

        The loop runs its callbacks in order, so exactly the woken tasks run between the round's start and its end.
        """
        loop = asyncio.get_running_loop()
        # There is one round in an iteration. If iterations are long, short rounds would starve agents that join.
        round_s = max(ROUND_S, min(MAX_ROUND_S, SHARE * self._iteration_s))
        # Turns take from microseconds to many milliseconds, and waking a task in vain takes time too.
        count = 2 * self._turns + 2
        self._turns = 0
        loop.call_soon(self._begin_round, round_s, time.thread_time())
        for woken in itertools.islice(itertools.chain.from_iterable(self._queues.values()), count):
            woken.set()
        loop.call_soon(self._end_round)

    def _begin_round(self, round_s: float, woken_s: float) -> None:
        self._round_began_s = time.thread_time()
        self._round_ends_s = self._round_began_s + round_s
        self._iteration_s = self._round_began_s - woken_s

    def _end_round(self) -> None:
        self.charge(time.thread_time() - self._round_began_s)
        self._round_ends_s = -math.inf
        self._turn = None
        self._has_round = False
        self._schedule_round()
