"""Tests for files that tell a missing file from storage that cannot be read.

From Python 3.14 on, `Path.exists`, `is_file` and `is_dir` return False for every error. An outage of shared storage
or a lack of permission would then look as if a ledger or a run directory were not there.
"""

from __future__ import annotations

import errno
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


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # a null byte, or a name that cannot be encoded
        return None
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise
