"""The dashboard process that a launcher starts: `python -m keepstep.dashboard LISTENER_FD RUN_DIR`.

It reads the view token from stdin, and exits when stdin closes, which means that the launcher was killed. The
launcher sends SIGTERM when the job has ended.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
import time
from pathlib import Path

from keepstep.dashboard.server import Dashboard
from keepstep.ledger.rundir import RunDirectory

IDLE_EXIT_S = 600.0
VIEWER_S = 3.0  # a page that is open asks at least this often
LINGER_S = 2.5


async def serve(listener: socket.socket, run: RunDirectory, token: str) -> None:
    """Serve until nobody has looked for a while, or shortly after the job's end."""
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sys.stdin, os._exit, 0)  # at once: a restarted controller needs the port
    loop.add_signal_handler(signal.SIGTERM, ended.set)
    dashboard = Dashboard(run, listener, token)
    dashboard.start()
    while (idle_s := time.monotonic() - dashboard.last_viewed_s) < IDLE_EXIT_S and not ended.is_set():
        try:
            await asyncio.wait_for(ended.wait(), IDLE_EXIT_S - idle_s)
        except TimeoutError:
            continue
    if idle_s < VIEWER_S:
        await asyncio.sleep(LINGER_S)
    await dashboard.stop()


if __name__ == "__main__":
    descriptor, run_dir = sys.argv[1:]
    asyncio.run(
        serve(
            socket.socket(fileno=int(descriptor)), RunDirectory(Path(run_dir)), sys.stdin.readline().strip()
        )
    )
