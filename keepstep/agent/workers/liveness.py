"""Detects a fatal signal when a worker's liveness socket closes, long before the kernel reports the exit.

The worker's side is `keepstep.worker.process.connections.liveness`.
"""

from __future__ import annotations

import asyncio

from keepstep.agent.workers import procfs

# The threads exit one by one as they are scheduled, so check several times.
POLL_DELAYS_S = (0.0, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016)


async def detect_fatal_signal(pid: int) -> int | None:
    """Return the signal that is killing a process, as soon as its main thread is exiting.

    Returns None if the process is still running, is exiting normally or is already gone.
    """
    for pause_s in POLL_DELAYS_S:
        await asyncio.sleep(pause_s)
        found = procfs.stat(pid)
        if found is None:
            return None
        if found.ending:
            return found.exit_code & 0x7F or None
    return None
