"""Stop signal handlers for the event loop of a controller or an agent."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Collection, Iterator

from keepstep.agent.workers.environment import LAUNCHER_VARIABLES

# Inside a wrapped command, one signal may arrive from its sender, from the wrapper and from the launcher.
DUPLICATE_WINDOW_S = 2.0


@contextlib.contextmanager
def handling_signals(
    numbers: Collection[signal.Signals], handler: Callable[[signal.Signals], None]
) -> Iterator[None]:
    """Call `handler` in the running loop for each of these signals."""
    loop = asyncio.get_running_loop()
    ignored_until_s, terminated = 0.0, False
    # Slurm's SIGTERM may also arrive through the node's task and a container runtime. SIGKILL follows it.
    in_batch_job = "SLURM_JOB_ID" in os.environ and os.environ.get("ENVIRONMENT") == "BATCH"

    def on_signal(number: signal.Signals) -> None:
        nonlocal ignored_until_s, terminated
        if in_batch_job and number == signal.SIGTERM:
            if terminated:
                return
            terminated = True
        if loop.time() >= ignored_until_s:
            handler(number)
            if LAUNCHER_VARIABLES in os.environ:
                ignored_until_s = loop.time() + DUPLICATE_WINDOW_S

    for number in numbers:
        loop.add_signal_handler(number, on_signal, signal.Signals(number))
    try:
        yield
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)
