"""Tells the script's own files from those that Keepstep neither journals nor undoes. Must not import torch."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator
from typing import Any

from keepstep.inputs.cache_paths import is_cache
from keepstep.transparent.sandbox import file_api, paths, places
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.undo import callers

# Bytecode does not depend on how often it is written, and trackers continue their own files.
# Users keep output in folders such as `.cache` and `wandb` too, so a folder's name is not enough.
_IGNORED = re.compile(
    r"/__pycache__(/[^/]*\.(pyc|nb[ci])[^/]*)?$|\.tfevents\.[^/]*$|/joblib_memmapping_folder_"
    r"|/wandb/(.*/)?(debug[^/]*\.log|[^/]*\.wandb)$"
)
_TEMPORARY_NAME = re.compile(r"tmp|temp(?![a-z])|temporary|\.part|\.incomplete|^\.|~$", re.IGNORECASE)
_MAX_LOCK_BYTES = 256
REPLAY_COPIES = "keepstep-repeated-"  # starts the name of their directory


def is_ignored(path: str) -> bool:
    """Whether a canonical path is left out wherever it is, and whoever changes it."""
    if _IGNORED.search(path) or REPLAY_COPIES in path:
        return True
    # Other processes wait for a lock, so a replacement must really take it. A lock holds at most its owner's name.
    if not path.endswith(".lock"):
        return False
    found = paths.status(path)
    return found is None or not stat.S_ISREG(found.st_mode) or found.st_size <= _MAX_LOCK_BYTES


def covers(path: str) -> bool:
    """Whether the calling thread's changes of the file at a canonical path count as the script's."""
    if places.is_shared_with_job(path) or is_ignored(path):
        return False
    return not ("/wandb/" in f"{path}/" and callers.is_inside_library("wandb"))


def locate(path: Any, dir_fd: int | None = None) -> str | None:
    """Return the canonical form of a path argument, or None if it is invalid or stands for a descriptor."""
    try:
        text = os.fsdecode(file_api.without_buffer(path))
        if not text or text.startswith(("/dev/std", "/dev/fd/", "/proc/")):
            return None
        return paths.canonical(text if dir_fd is None else os.path.join(path_of(dir_fd), text))
    except (OSError, TypeError, ValueError):  # the call itself reports it
        return None


def path_of(descriptor: int) -> str:
    """Return the name that an open file has now. Raises OSError."""
    return posix.readlink(f"/proc/self/fd/{descriptor}")


def is_temporary(path: str) -> bool:
    """Whether a canonical path has the name of a temporary file, or is in the system's directory for those."""
    folder, name = os.path.split(path)
    if is_cache(name, of_tool=True):  # `.cache` is hidden, but stays
        return False
    return bool(_TEMPORARY_NAME.search(name)) or folder == places.temporary_folder()


def lineage(path: str) -> Iterator[str]:
    """Yield a canonical path and the directories above it, except the root."""
    while len(path) > 1:
        yield path
        path = os.path.dirname(path)
