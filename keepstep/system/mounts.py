"""Resolves paths without touching a file server that the job does not use.

A call on a mount whose server is down can wait forever, and one under an automounter mounts something. So Keepstep's
own guesses, such as the caches in the home directory, are looked up only on local mounts and on those in use.
"""

from __future__ import annotations

import _io
import contextlib
import functools
import os
import re
import sys
from collections.abc import Callable

LOCAL_TYPES = frozenset(
    {"btrfs", "erofs", "ext2", "ext3", "ext4", "f2fs", "overlay", "squashfs", "xfs", "zfs"}
    | {"devtmpfs", "fuse.fuse-overlayfs", "proc", "ramfs", "rootfs", "sysfs", "tmpfs"}
)
MAX_LINKS = 40  # the most symbolic links that Linux follows in one path
_REMEMBERED_DIRECTORIES = 4096


class MountGuard:
    """Knows the mounts that this process uses: at first those of its working directory, of Python and of Keepstep.

    Args:
        readlink: `os.readlink`, or a copy that no patch reaches.

    Attributes:
        used: The mount points in use that are not known to be local.
    """

    def __init__(self, readlink: Callable[[str], str] = os.readlink) -> None:
        self._readlink = readlink
        self._types = mount_types()
        self.used: set[str] = set()
        self._enter = functools.lru_cache(_REMEMBERED_DIRECTORIES)(functools.partial(self._walk, uses=True))
        self._enter(sys.prefix)
        self._enter(__file__)
        with contextlib.suppress(OSError):
            self._enter(readlink("/proc/self/cwd"))

    def note_use(self, path: str) -> None:
        """Note that the job looks up this absolute path."""
        self._enter(path.rpartition("/")[0])

    def resolve(self, path: str) -> str | None:
        """Like `os.path.realpath`, but return None if that would touch an unused mount that may be remote."""
        return self._walk(os.path.abspath(path), uses=False)

    def _walk(self, path: str, *, uses: bool) -> str | None:
        pending = path.split("/")[::-1]
        current = "/"
        links = 0
        while pending and links <= MAX_LINKS:
            child = os.path.normpath(os.path.join(current, pending.pop()))
            if self._may_be_remote(child) and child not in self.used:
                if not uses:
                    return None
                self.used.add(child)
            if (target := self._link_target(child)) is None:
                current = child
                continue
            links += 1
            pending += target.split("/")[::-1]
            if target.startswith("/"):
                current = "/"
        return current

    def _may_be_remote(self, path: str) -> bool:
        """Whether `path` is the top of a mount that is not known to be local, or would become one."""
        kind = self._types.get(path)
        if kind is None:
            return self._types.get(os.path.dirname(path)) == "autofs"
        return kind not in LOCAL_TYPES

    def _link_target(self, path: str) -> str | None:
        try:
            return self._readlink(path)
        except (OSError, ValueError):
            return None


def mount_types() -> dict[str, str]:
    """Return the file system type of each mount point."""
    types = {}
    # Transparent mode patches `open`, and its patches call this function.
    with contextlib.suppress(OSError), _io.FileIO("/proc/self/mountinfo") as file:
        for line in file.readall().split(b"\n")[:-1]:
            fields = line.split(b" ")
            point = re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), fields[4])
            types[os.fsdecode(point)] = os.fsdecode(fields[fields.index(b"-") + 1])
    return types
