"""Looks at files that another node has written, whose names and sizes this node may have cached."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable
from typing import NamedTuple

from keepstep.system.mounts import LOCAL_TYPES, mount_types
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.originals import files, posix

TAIL_BYTES = 256
_BLOCK_BYTES = 64 << 10
_MAX_SEARCHED_BYTES = 64 << 20


class MountTable:
    """The mounts of this process when the table was made. No question reaches a file server."""

    def __init__(self) -> None:
        self._types = mount_types()

    def is_shared(self, path: str) -> bool:
        """Return whether other nodes may see the file at a canonical path."""
        while path not in self._types and (parent := os.path.dirname(path)) != path:
            path = parent
        return self._types.get(path) not in LOCAL_TYPES


class AppendedTail(NamedTuple):
    """The last bytes of an append, in Latin-1, and the offset of their end as the writer knew it.

    The size of a file that several ranks append to does not tell whose appends it has.
    """

    text: str
    end: int

    @classmethod
    def of(cls, data: memoryview, end: int) -> AppendedTail:
        return cls(bytes(data[-TAIL_BYTES:]).decode("latin-1"), end)

    def is_missing_from(self, path: str) -> bool:
        """Return whether the file is known to lack these bytes. Other ranks' appends may have come before them."""
        wanted = self.text.encode("latin-1")
        start = max(0, self.end - len(wanted))
        with contextlib.suppress(OSError), files.open(path, "rb", buffering=0) as file:
            for offset in range(start, start + _MAX_SEARCHED_BYTES, _BLOCK_BYTES):
                block = os.pread(file.fileno(), _BLOCK_BYTES + len(wanted), offset)
                if wanted in block:
                    return False
                if not block:
                    return True
        return False


def refresh(names: Iterable[str]) -> None:
    """Make the next `stat` of these canonical paths current.

    NFS guarantees that only after an `open`: of a file for its size, and of a directory for its names.
    """
    mounts = MountTable()
    shared: set[str] = set()
    for path in names:
        while path not in shared and mounts.is_shared(path):
            shared.add(path)
            path = os.path.dirname(path)
    for path in sorted(shared):  # a directory precedes its entries
        found = paths.status(path)
        if found is not None and (stat.S_ISREG(found.st_mode) or stat.S_ISDIR(found.st_mode)):
            with contextlib.suppress(OSError):
                os.close(posix.open(path, os.O_RDONLY | os.O_NONBLOCK))


def sync(directory: str) -> None:
    """Flush a directory's entries, if its file system can. Unlike `layout.sync`, this bypasses the sandbox."""
    with contextlib.suppress(OSError):
        flush(directory, os.O_RDONLY)


def flush(path: str, flags: int) -> None:
    """Open a file or a directory with `flags`, and flush it. Raises OSError."""
    descriptor = posix.open(path, flags)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
