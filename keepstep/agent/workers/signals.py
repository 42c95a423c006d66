"""Forward a stop signal to a worker's process group."""

from __future__ import annotations

import contextlib
import os

from keepstep.agent.workers import procfs

LOADER_WORKER_NAME = b"pt_data_worker\n"


def group_members(leader: int) -> list[int]:
    """Return the running processes of a group, excluding its leader."""
    return [
        pid
        for pid in procfs.pids()
        if pid != leader and (found := procfs.stat(pid)) and found.group == leader and found.state not in "ZX"
    ]


def signal_children(leader: int, number: int, *, wrapper: bool) -> None:
    """Signal the group, except processes whose death would prevent the script from saving a checkpoint.

    Those are DataLoader workers and a Python script's helpers that have no handler. With `wrapper`, the leader is
    some other program and the script itself may be any of the children.
    """
    for pid in group_members(leader):
        if procfs.read(pid, "comm") != LOADER_WORKER_NAME and (wrapper or procfs.catches(pid, number)):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, number)
