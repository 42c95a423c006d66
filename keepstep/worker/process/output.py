"""Drop the script's output when the log disk is full, instead of failing the training.

Under `keepstep run`, stdout and stderr are files in the run directory, so print() would raise on a full disk.
Once there is space again, a line in the log states how many bytes were lost.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import stat
import sys
from typing import Any

_DISK_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})


class _LossyFile(io.FileIO):
    """A file that drops and counts the bytes that do not fit on the disk."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self._lost_bytes = 0

    def write(self, data: Any, /) -> int:
        size = memoryview(data).nbytes
        try:
            if self._lost_bytes:
                super().write(
                    f"\nkeepstep: {self._lost_bytes} bytes are missing here: the disk was full\n".encode()
                )
                self._lost_bytes = 0
            return super().write(data)
        except OSError as error:
            if error.errno not in _DISK_FULL:
                raise
            self._lost_bytes += size
            return size


def tolerate_full_disk() -> None:
    """Make stdout and stderr tolerate a full disk, unless they are not regular files or the script replaced
    them.
    """
    for name in ("stdout", "stderr"):
        old = getattr(sys, name)
        if old is not getattr(sys, f"__{name}__") or not isinstance(old, io.TextIOWrapper):
            continue
        if isinstance(getattr(old.buffer, "raw", old.buffer), _LossyFile):
            continue
        with contextlib.suppress(OSError):  # it may be full already
            old.flush()
        try:
            if not stat.S_ISREG(os.fstat(old.fileno()).st_mode):
                continue
            file = _LossyFile(old.fileno())
        except (OSError, ValueError):
            continue
        file.name = old.name
        unbuffered = isinstance(old.buffer, io.RawIOBase)
        new = io.TextIOWrapper(
            file if unbuffered else io.BufferedWriter(file),
            encoding=old.encoding,
            errors=old.errors,
            newline="\n",
            line_buffering=old.line_buffering,
            write_through=old.write_through,
        )
        new.mode = "w"  # type: ignore[misc]
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)
