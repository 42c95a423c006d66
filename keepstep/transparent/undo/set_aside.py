"""`SetAside`: keeps the files and rows that an undo takes out of the script's way. Must not import torch.

It never deletes or overwrites. It may run in the sandbox, so it uses only the unpatched file functions.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import stat
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from keepstep.checkpoint import layout
from keepstep.checkpoint.undo_log import JobPlace
from keepstep.transparent.sandbox import kernel, paths
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.transparent.undo import storage
from keepstep.transparent.undo.spool import MAX_COPY_BYTES, ChangeSpool

HIDDEN_DIRECTORY = ".keepstep-set-aside"
_BLOCK_BYTES = 1 << 20


class ByteRange(NamedTuple):
    start: int
    end: int


class SetAside:
    """The folders of one rank in one resume. `name` is their path below each directory for set-aside files."""

    def __init__(self, place: JobPlace, name: str) -> None:
        self.place = place
        self.name = name
        self._folder = f"{place.checkpoints}/{layout.SET_ASIDE}"

    def move(self, path: str) -> str:
        """Move a file or a directory away, and return its new path. Raises OSError.

        A copy of a large checkpoint would hold up the resume, so the file stays on its file system.
        """
        error = kernel.error(errno.EXDEV, path)
        device = posix.stat(os.path.dirname(path)).st_dev
        for folder in itertools.chain([self._folder], self._hidden_folders(path)):
            if posix.stat(os.path.dirname(folder)).st_dev != device:
                continue
            try:
                target = self._free_path(folder, path)
                posix.rename(path, target)
            except OSError as failure:
                if paths.status(path) is None:  # another rank was first
                    raise
                error = failure
            else:
                return target
        raise error

    def copy(self, path: str) -> str:
        """Return the path of a new copy of a small file. Raises OSError."""
        paths.copy_file(path, target := self._free_path(self._folder, path))
        storage.flush(target, os.O_RDONLY)
        return target

    def cut(self, path: str, ranges: Sequence[ByteRange]) -> str:
        """Take sorted ranges out of a file, and return the path of a copy of their bytes. Raises OSError."""
        target = self._free_path(self._folder, f"{path}.tail")
        with files.open(path, "r+b", buffering=0) as file, files.open(target, "xb", buffering=0) as copy:
            before = os.fstat(file.fileno())
            _copy_ranges(file.fileno(), ranges, copy.fileno(), 0)
            os.fsync(copy.fileno())
            storage.sync(os.path.dirname(target))
            # Other ranks may be appending, or taking out their own rows, so the rest follows this check at once.
            size_bytes = os.fstat(file.fileno()).st_size
            if size_bytes < before.st_size:
                raise OSError("another process has shortened it")
            starts = [*(start for start, _ in ranges[1:]), size_bytes]
            others = [ByteRange(end, start) for (_, end), start in zip(ranges, starts, strict=True)]
            position = _copy_ranges(file.fileno(), others, file.fileno(), ranges[0].start)
            while (later_bytes := os.fstat(file.fileno()).st_size) > size_bytes:
                position = _copy_ranges(
                    file.fileno(), [ByteRange(size_bytes, later_bytes)], file.fileno(), position
                )
                size_bytes = later_bytes
            file.truncate(position)
        return target

    def _hidden_folders(self, path: str) -> Iterable[str]:
        """Scripts list the directories that they write, so the file's own is the last resort."""
        parent = os.path.dirname(path)
        return [f"{folder.rstrip('/')}/{HIDDEN_DIRECTORY}" for folder in (os.path.dirname(parent), parent)]

    def _free_path(self, folder: str, path: str) -> str:
        # Others may be allowed to read the checkpoints, but not the script's files.
        with contextlib.suppress(FileExistsError):
            posix.mkdir(folder, 0o700)
        start = self.place.start_directory
        relative = os.path.relpath(path, start if paths.within(path, start) else "/")
        wanted = f"{folder}/{self.name}/{relative}"
        paths.make_directories(os.path.dirname(wanted))
        names = itertools.chain([wanted], (f"{wanted}.{number}" for number in itertools.count(2)))
        return next(name for name in names if paths.status(name) is None)


class StepSetAside(SetAside):
    """The folders of one rank in one recovery, which must not wait for the checkpoint directory or clutter the script's.

    Args:
        folder: A directory of this node that lasts as long as the job.
    """

    def __init__(self, place: JobPlace, name: str, folder: str, spool: ChangeSpool) -> None:
        super().__init__(place, name)
        self._folder = f"{folder}/{layout.SET_ASIDE}"
        self._spool = spool

    def move(self, path: str) -> str:
        found = posix.lstat(path)
        if not stat.S_ISREG(found.st_mode) or found.st_size > MAX_COPY_BYTES:
            return super().move(path)
        target = self.copy(path)
        posix.unlink(path)
        return target

    def _hidden_folders(self, path: str) -> Iterable[str]:
        return self._spool.folders_beside(path)


def move_back(kept_at: str, path: str) -> None:
    """Give a file that was set aside its name again, also across file systems. Raises OSError."""
    try:
        posix.rename(kept_at, path)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        paths.copy_file(kept_at, path)


def _copy_ranges(source: int, ranges: Iterable[ByteRange], target: int, position: int) -> int:
    """Write the ranges one after another from `position` on, and return the position after them."""
    for start, end in ranges:
        while start < end and (block := os.pread(source, min(end - start, _BLOCK_BYTES), start)):
            count = posix.pwrite(target, block, position)
            start += count
            position += count
    return position
