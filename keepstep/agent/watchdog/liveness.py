"""Whether a process that has lost its pulse (`keepstep.trainer.runtime.liveness`) is dying, long before the kernel says that it is gone."""

from __future__ import annotations

import asyncio

from keepstep.agent.workers import procfs

# Its threads end one by one, each when it gets a processor.
LOOKS_S = (0.0, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016)


async def deadly_signal(pid: int) -> int | None:
    """The signal that ends a process, as soon as its main thread does nothing more.

    None: it lives, or it ends by itself, or it is gone.
    """
    for pause_s in LOOKS_S:
        await asyncio.sleep(pause_s)
        found = procfs.stat(pid)
        if found is None:
            return None
        if found.ending:
            return found.exit_code & 0x7F or None
    return None
