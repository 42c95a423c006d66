"""File helpers that bypass the sandbox's patches, which `os.path` and `shutil` would go through."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import stat
from collections.abc import Iterable

from keepstep.system.mounts import MountGuard
from keepstep.transparent.sandbox import kernel
from keepstep.transparent.sandbox.originals import posix

# A copy must leave this much room, because the job may use the same disk.
RESERVED_BYTES = 256 << 20


@functools.cache
def mounts() -> MountGuard:
    """Return the record of the mounts that this process uses."""
    return MountGuard(posix.readlink)


def within(path: str, folder: str) -> bool:
    """Whether `path` is `folder` or lies under it. Both are canonical."""
    return path == folder or path.startswith(folder.rstrip("/") + "/")


def canonical(path: str) -> str:
    """Return an absolute path without links, except as its last part. Unlike the rest, this uses `os.path`."""
    mounts().note_use(os.path.abspath(path))
    folder, name = os.path.split(path.rstrip("/") or path)
    return os.path.realpath(path) if name in ("", ".", "..") else os.path.join(os.path.realpath(folder), name)


def enclosing(path: str, folders: Iterable[str]) -> str | None:
    """Return the deepest of `folders` that `path` is within."""
    return max((folder for folder in folders if within(path, folder)), key=len, default=None)


def status(path: str) -> os.stat_result | None:
    """Return the result of lstat, or None if it fails."""
    try:
        return posix.lstat(path)
    except OSError:
        return None


def is_directory(path: str) -> bool:
    """Whether `path` is a directory, and not a link to one."""
    return (found := status(path)) is not None and stat.S_ISDIR(found.st_mode)


def link_target(path: str) -> str | None:
    """Return the target of a symbolic link, or None for anything else."""
    try:
        return posix.readlink(path)
    except OSError:
        return None


def make_directories(path: str) -> None:
    """Create a directory and its parents, unless they exist."""
    if status(path) is None:
        make_directories(os.path.dirname(path))
        with contextlib.suppress(FileExistsError):
            posix.mkdir(path)


def make_empty_file(path: str) -> None:
    """Create a file and its parents, unless they exist."""
    make_directories(os.path.dirname(path))
    os.close(posix.open(path, os.O_CREAT, 0o600))


def remove_tree(path: str) -> None:
    """Remove a file, or a directory with its contents."""
    if not is_directory(path):
        posix.unlink(path)
        return
    if not posix.access(path, os.R_OK | os.W_OK | os.X_OK):
        posix.chmod(path, 0o700)
    for name in posix.listdir(path):
        remove_tree(f"{path}/{name}")
    posix.rmdir(path)


def copy_file(source: str, target: str, *, contents: bool = True) -> None:
    """Copy a regular file with its mode and times. Raises OSError, also if the disk would be nearly full."""
    found = posix.stat(source)
    remaining = found.st_size if contents else 0
    disk = posix.statvfs(os.path.dirname(target))
    if remaining + min(remaining, RESERVED_BYTES) > disk.f_bavail * disk.f_frsize:
        raise kernel.error(errno.ENOSPC, source)
    with contextlib.ExitStack() as stack:
        writer = posix.open(target, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, stat.S_IMODE(found.st_mode))
        stack.callback(os.close, writer)
        if remaining:
            reader = posix.open(source, os.O_RDONLY)
            stack.callback(os.close, reader)
            while remaining and (sent := os.sendfile(writer, reader, None, remaining)):
                remaining -= sent
        posix.utime(writer, ns=(found.st_atime_ns, found.st_mtime_ns))
