"""`until_backward`: work of a commit point that waits until the GPU has something to do.

A commit point waits for the GPU, which then stands still until the next forward pass. When the backward pass begins,
the host is ahead again, and some of its time costs the job nothing.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable


class DeferredWork:
    """Runs each added function once. It runs inside the script's step, so it must not raise, block or use tensors."""

    def __init__(self) -> None:
        self._pending: deque[Callable[[], None]] = deque()

    def add(self, work: Callable[[], None]) -> None:
        self._pending.append(work)

    def run(self) -> None:
        """Call when a backward pass begins, on any thread, and at the next commit point in case none has."""
        while self._pending:
            try:
                work = self._pending.popleft()
            except IndexError:  # another thread has taken it
                return
            work()

    def discard(self) -> None:
        self._pending.clear()


until_backward = DeferredWork()
os.register_at_fork(after_in_child=until_backward.discard)
