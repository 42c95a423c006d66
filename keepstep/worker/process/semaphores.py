"""Names the semaphores of multiprocessing so that the agent can remove them. Must not import torch.

With `spawn` and `forkserver`, each lock and queue is a file in /dev/shm. Python's resource tracker would remove them, but
it is killed with its worker's group. That is intended: it would also remove shared memory that other ranks still use.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from keepstep.patching.imports import when_imported


def name_semaphores(page: str) -> None:
    """Name the semaphores of this process and its children after its segment directory and its PID.

    `keepstep.agent.workers.cleanup.remove_semaphores` relies on these names.
    """
    folder = Path(page).parent
    prefix = f"/{folder.parent.name}-{folder.name}+{os.getpid()}"

    def set_prefix(process: Any) -> None:
        getattr(process.current_process(), "_config", {})["semprefix"] = prefix

    when_imported("multiprocessing.process", set_prefix)
