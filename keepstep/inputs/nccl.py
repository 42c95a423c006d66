"""Read NCCL's settings from the environment and from its configuration files."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping
from pathlib import Path

SYSTEM_FILE = Path("/etc/nccl.conf")
_MAX_FILE_CHARS = 1 << 20


def nccl_settings(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return NCCL's variables. The environment overrides the files."""
    return nccl_file_settings(environ) | {
        name: value for name, value in environ.items() if name.startswith("NCCL_")
    }


def nccl_file_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the settings in NCCL's files. The user's file overrides the system's."""
    home = environ.get("HOME") or os.path.expanduser("~")
    settings: dict[str, str] = {}
    for path in (environ.get("NCCL_CONF_FILE") or f"{home}/.nccl.conf", SYSTEM_FILE):
        with contextlib.suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
            for name, value in re.findall(r"^(NCCL_\w+)=(.*)", file.read(_MAX_FILE_CHARS), re.MULTILINE):
                settings.setdefault(name, value)
    return settings
