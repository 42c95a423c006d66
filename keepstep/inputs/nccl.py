"""Read NCCL's settings from the environment and from its configuration files."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping
from pathlib import Path

from keepstep.system.mounts import MountGuard

SYSTEM_FILE = Path("/etc/nccl.conf")
_GPU_DEVICES = ("/dev/nvidiactl", "/dev/kfd")
_MAX_FILE_CHARS = 1 << 20


def nccl_settings(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return NCCL's variables. The environment overrides the files."""
    return nccl_file_settings(environ) | {
        name: value for name, value in environ.items() if name.startswith("NCCL_")
    }


def nccl_file_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the settings in NCCL's files. The user's file overrides the system's."""
    settings: dict[str, str] = {}
    user_file = environ.get("NCCL_CONF_FILE") or _file_in_home(environ)
    for path in filter(None, (user_file, str(SYSTEM_FILE))):
        with contextlib.suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
            for name, value in re.findall(r"^(NCCL_\w+)=(.*)", file.read(_MAX_FILE_CHARS), re.MULTILINE):
                settings.setdefault(name, value)
    return settings


def _file_in_home(environ: Mapping[str, str]) -> str | None:
    """With GPUs, NCCL reads this file itself. Without them, the job may not use the home directory's server."""
    path = os.path.join(environ.get("HOME") or os.path.expanduser("~"), ".nccl.conf")
    return path if any(map(os.path.exists, _GPU_DEVICES)) else MountGuard().resolve(path)
