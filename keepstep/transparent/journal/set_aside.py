"""`SetAside`: keeps the files and rows that a resume takes out of the script's way. Must not import torch.

It never deletes or overwrites. It may run in the sandbox, so it uses only the unpatched file functions.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import stat

from keepstep.checkpoint import layout
from keepstep.transparent.journal import storage
from keepstep.transparent.journal.undo_log import JobPlace
from keepstep.transparent.sandbox import kernel, paths
from keepstep.transparent.sandbox.originals import files, posix

HIDDEN_DIRECTORY = ".keepstep-set-aside"
_MAX_SURVEYED_ENTRIES = 10_000
_BLOCK_BYTES = 1 << 20


class SetAside:
    """The folders of one rank in one resume. `name` is their path below each directory for set-aside files."""

    def __init__(self, place: JobPlace, name: str) -> None:
        self.place = place
        self.name = name
        self._folder = f"{place.checkpoints}/{layout.SET_ASIDE}"

    def move(self, path: str) -> str:
        """Move a file or a directory away, and return its new path. Raises OSError.

        A copy of a large checkpoint would hold up the resume, so the file stays on its file system. Scripts list the
        directories that they write, so its own is the last resort.
        """
        parent = os.path.dirname(path)
        error = kernel.error(errno.EXDEV, path)
        device = posix.stat(parent).st_dev
        hidden = (f"{folder.rstrip('/')}/{HIDDEN_DIRECTORY}" for folder in (os.path.dirname(parent), parent))
        for folder in (self._folder, *hidden):
            if posix.stat(os.path.dirname(folder)).st_dev != device:
                continue
            try:
                target = self._free_path(folder, path)
                posix.rename(path, target)
            except OSError as failure:
                error = failure
            else:
                return target
        raise error

    def cut(self, path: str, size_bytes: int) -> str:
        """Shorten a file, and return the path of a copy of what it has lost. Raises OSError."""
        target = self._free_path(self._folder, f"{path}.tail")
        with files.open(path, "r+b") as file, files.open(target, "xb") as copy:
            before = os.fstat(file.fileno())
            file.seek(size_bytes)
            while block := file.read(_BLOCK_BYTES):
                copy.write(block)
            copy.flush()
            os.fsync(copy.fileno())
            storage.sync(os.path.dirname(target))
            if os.fstat(file.fileno()).st_size != before.st_size:
                raise OSError("another process is writing to it")
            file.truncate(size_bytes)
            # A later resume from an older checkpoint must not take this for another program's change.
            with contextlib.suppress(OSError):
                posix.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))
        return target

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


def newer_file(path: str, time_ns: int) -> str | None:
    """Return a file at or under `path` that was modified after `time_ns`. Directories change when a resume works."""
    pending = [path]
    for current in itertools.islice(pending, _MAX_SURVEYED_ENTRIES):
        if (found := paths.status(current)) is None:
            continue
        if stat.S_ISDIR(found.st_mode):
            with contextlib.suppress(OSError):
                pending += [f"{current}/{name}" for name in posix.listdir(current)]
        elif found.st_mtime_ns > time_ns:
            return current
    return None
