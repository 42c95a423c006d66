"""Chooses a directory for temporary files when the usual one may be full."""

from __future__ import annotations

import os
from collections.abc import Iterable

AMPLE_BYTES = 16 << 20
AMPLE_FILES = 1000


def with_room_first(folders: Iterable[str]) -> list[str]:
    """Return the distinct directories in their order, but those that are nearly full or missing last."""
    return sorted(dict.fromkeys(filter(None, folders)), key=_is_nearly_full)


def _is_nearly_full(folder: str) -> bool:
    try:
        usage = os.statvfs(folder)
    except OSError:
        return True
    # A file system without a limit reports a total of 0.
    lacks_bytes = usage.f_blocks > 0 and usage.f_bavail * usage.f_frsize < AMPLE_BYTES
    lacks_files = usage.f_files > 0 and usage.f_favail < AMPLE_FILES
    return lacks_bytes or lacks_files
