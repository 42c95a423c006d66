"""Process identities that can be compared across machines.

A PID cannot: containers that are started alike have the same PIDs, and often the same host name.
"""

from __future__ import annotations

import os
from functools import cache
from pathlib import Path

_NONCE = os.urandom(8).hex()


def process_instance() -> str:
    """Return a name of this process that no other process on any machine has."""
    return f"{_NONCE}-{os.getpid()}"


@cache
def pid_scope() -> str:
    """Return the scope in which PIDs are valid (boot ID and PID namespace), or "" if it is unknown."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}/{os.stat('/proc/self/ns/pid').st_ino}"
    except OSError:
        return ""
