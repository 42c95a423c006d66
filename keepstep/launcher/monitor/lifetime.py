"""Runs a role of the standalone monitor until a signal stops it."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import Callable, Coroutine

from keepstep.launcher.console import Terminal

LogLine = Callable[[str, str], None]


def run_until_stopped(role: Callable[[LogLine], Coroutine[None, None, None]]) -> None:
    """Run `role`, and cancel it once on SIGTERM, SIGINT or SIGHUP, so that its cleanup is not interrupted."""

    async def run() -> None:
        task = asyncio.create_task(role(terminal.log_line))
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # respect nohup
                asyncio.get_running_loop().add_signal_handler(
                    number, lambda: task.cancelling() or task.cancel()
                )
        with contextlib.suppress(asyncio.CancelledError):
            await task

    terminal = Terminal()
    try:
        asyncio.run(run())
    finally:
        terminal.close()
