"""Creates Keepstep's files and directories, for their owner alone. `tests/test_private_files.py` finds other ways.

A umask cannot do this: it belongs to the whole process, and the script's files must keep the user's.

A *team directory* has the setgid bit, is readable by its group, and is closed to all others. Its group may read what
is created in it, and subdirectories inherit that. A project's setgid tree does not count under the usual umask,
which leaves new directories open to all.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path

_TEAM_BITS = stat.S_ISGID | stat.S_IRGRP | stat.S_IXGRP


def is_team_directory(path: str | Path) -> bool:
    """Return whether the directory's group may read what Keepstep creates in it."""
    try:
        return os.stat(path).st_mode & (_TEAM_BITS | stat.S_IRWXO) == _TEAM_BITS
    except OSError:
        return False  # the creation that follows reports the cause


def opener(path: str | Path, flags: int) -> int:
    """Open a file like `os.open`, also as the `opener` of `open`. Raises OSError."""
    return os.open(path, flags, 0o640 if is_team_directory(os.path.dirname(path) or ".") else 0o600)


def secret_opener(path: str | Path, flags: int) -> int:
    """Like `opener`, for a file that even a team must not read, such as a key or the script's variables."""
    return os.open(path, flags, 0o600)


def make_directory(path: Path, *, exist_ok: bool = True, mode: int = 0o700) -> None:
    """Create a directory and its missing parents, with `mode`, or for the group in a team directory. Raises OSError."""

    def make() -> None:
        path.mkdir(mode & 0o770 | 0o750 if is_team_directory(path.parent) else mode, exist_ok=exist_ok)

    try:
        make()
    except FileNotFoundError:
        if path.parent == path:
            raise
        make_directory(path.parent, mode=mode)
        make()


def make_users_directory(path: Path) -> None:
    """Create a directory that the user has named. It gets the umask, because the script may write there too."""
    make_directory(path, mode=0o777)


def touch(path: Path, *, exist_ok: bool = True) -> None:
    """Create an empty file, or leave an existing one as it is. Raises OSError."""
    os.close(opener(path, os.O_WRONLY | os.O_CREAT | (0 if exist_ok else os.O_EXCL)))


def write(path: Path, data: str | bytes) -> int:
    """Write a file in place, and return its size. Raises OSError."""
    with open(path, "wb", opener=opener) as file:
        return file.write(data.encode() if isinstance(data, str) else data)


def replace(path: Path, data: str | bytes, *, is_secret: bool = False) -> None:
    """Write a file atomically, so that no reader sees a part of it. Raises OSError."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    temporary.unlink(missing_ok=True)
    try:
        with open(temporary, "xb", opener=secret_opener if is_secret else opener) as file:
            file.write(data.encode() if isinstance(data, str) else data)
        temporary.rename(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
