"""Versions of `Path`'s queries that tell a missing file from storage that cannot be read.

From Python 3.14 on, `Path.exists`, `is_file` and `is_dir` return False for every error, and from 3.13 on `glob` skips
every directory that it cannot list. An outage of shared storage would then look as if a ledger or a lock were not there.
"""

from __future__ import annotations

import errno
import fnmatch
import os
import stat
from pathlib import Path

_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP)


def exists(path: Path) -> bool:
    """Return whether `path` leads to anything. Raises OSError if that cannot be known."""
    return _mode(path) is not None


def is_file(path: Path) -> bool:
    """Return whether `path` leads to a regular file. Raises OSError if that cannot be known."""
    return stat.S_ISREG(_mode(path) or 0)


def is_dir(path: Path) -> bool:
    """Return whether `path` leads to a directory. Raises OSError if that cannot be known."""
    return stat.S_ISDIR(_mode(path) or 0)


def matching(folder: Path, pattern: str) -> list[Path]:
    """Return the entries of `folder` whose names fit a glob pattern, sorted. A missing or forbidden folder has none.

    Raises:
        OSError: If the storage fails.
    """
    try:
        names = os.listdir(folder)
    except OSError as error:
        if error.errno in _ABSENT or isinstance(error, PermissionError):
            return []
        raise
    return [folder / name for name in sorted(fnmatch.filter(names, pattern))]


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # a null byte, or a name that cannot be encoded
        return None
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise
