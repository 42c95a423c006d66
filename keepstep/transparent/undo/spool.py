"""`ChangeSpool`: where the processes of one worker put their entries of the undo log, and old versions of files.

`libc/record.c` does the same for programs. Change both together. Must not import torch.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import stat
import time
from collections.abc import Iterator

from keepstep.checkpoint import undo_log
from keepstep.checkpoint.undo_log import LoggedChange, LoggedEffect, LogHeader
from keepstep.core.directories import SECRET_VARIABLE
from keepstep.system.mounts import mount_types
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.transparent.undo.coverage import lineage

MAX_COPY_BYTES = 1 << 20  # a larger file is linked instead
MAX_STEP_COPY_BYTES = 16 << 20
HIDDEN_VERSIONS = ".keepstep-versions-"
_LOADER_FLAG = "loader"


class ChangeSpool:
    """No method raises, and none takes a lock, so that any thread and any signal handler may call them.

    Attributes:
        versions: The checkpoints' directory for large versions, on `versions_mount`. Empty if none are kept.
    """

    def __init__(self) -> None:
        self.versions = ""
        self.versions_mount = ""
        self._last_ns = 0
        self._failure: str | None = None
        self._copy_step = -1
        self._copied_bytes = 0  # in that step
        self._has_loader_changes = False

    @functools.cached_property
    def folder(self) -> str:
        """A prestarted process learns its segment late, so this is not looked up at the import."""
        return os.environ.get("KEEPSTEP_PAGE", os.devnull) + undo_log.SPOOL_SUFFIX

    def begin(self, header: LogHeader) -> None:
        """Tell the agent whose changes these are. Only the rank's own process calls this."""
        secret = os.fsencode(os.environ.get(SECRET_VARIABLE, ""))
        with contextlib.suppress(OSError):  # without a header, a recovery knows that it lacks the changes
            self._write(undo_log.SECRET, secret, os.O_TRUNC)
            self._write(undo_log.HEADER, undo_log.line_of(header), os.O_TRUNC)
        if header.checkpoints:
            self.versions = undo_log.versions_directory(header.checkpoints)
            self.versions_mount = paths.enclosing(header.checkpoints, mount_types()) or "/"

    def next_time_ns(self) -> int:
        """Return the time of a new entry, which differs from the earlier ones even if the script has frozen its clock."""
        self._last_ns = max(self._last_ns + 1, time.time_ns())
        return self._last_ns

    def add(self, change: LoggedChange) -> None:
        # A line that a killed writer has left incomplete must not spoil the next.
        data = b"\n" + undo_log.line_of(change)
        if self._failure is not None:
            data += undo_log.line_of(
                LoggedChange(change.step, 0, LoggedEffect.UNRECORDED, target=self._failure)
            )
        try:
            self._write(undo_log.LOG, data, os.O_APPEND)
            self._failure = None
        except OSError as error:
            self._failure = str(error)

    def note_loader_changes(self) -> None:
        """In a loader worker, have the rank log when the script gets each batch."""
        if not self._has_loader_changes:
            with contextlib.suppress(OSError):
                self._write(_LOADER_FLAG, b"", 0)
                self._has_loader_changes = True

    def has_loader_changes(self) -> bool:
        self._has_loader_changes = self._has_loader_changes or posix.access(
            f"{self.folder}/{_LOADER_FLAG}", os.F_OK
        )
        return self._has_loader_changes

    def _write(self, name: str, data: bytes, flags: int) -> None:
        """Open the file each time, because the agent rotates it, and the script may close any descriptor."""
        path = f"{self.folder}/{name}"
        flags |= os.O_WRONLY | os.O_CREAT
        try:
            descriptor = posix.open(path, flags, 0o600)
        except FileNotFoundError:
            with contextlib.suppress(FileExistsError):
                posix.mkdir(self.folder, 0o700)
            descriptor = posix.open(path, flags, 0o600)
        try:
            if posix.write(descriptor, data) < len(data):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
        finally:
            os.close(descriptor)

    # ---- versions ----

    def copy(self, path: str, found: os.stat_result, step: int) -> str | None:
        """Keep a copy of a small file, or the target of a link, and return its path."""
        if step != self._copy_step:
            self._copy_step = step
            self._copied_bytes = 0
        if found.st_size > min(MAX_COPY_BYTES, MAX_STEP_COPY_BYTES - self._copied_bytes):
            return None
        name = self._version_name()
        with contextlib.suppress(OSError):
            # The segments in the same memory must still be able to grow.
            if _free_bytes(os.path.dirname(self.folder)) < 16 * found.st_size:
                return None
            if stat.S_ISLNK(found.st_mode):
                data = os.fsencode(posix.readlink(path))
            else:
                with files.open(path, "rb", buffering=0) as file:
                    data = file.readall()
            self._write(name, data, os.O_EXCL)
            self._copied_bytes += len(data)
            return f"{self.folder}/{name}"
        return None

    def link(self, path: str, found: os.stat_result) -> str | None:
        """Give a file a second name that the script does not see, and return that."""
        with contextlib.suppress(OSError):
            # The script is about to need as much again, and may have counted on the space of this file.
            if not self.versions or _free_bytes(path) < 3 * found.st_size:
                return None
            for folder in self.folders_beside(path):
                with contextlib.suppress(OSError):
                    posix.link(path, version := f"{folder}/{self._version_name()}")
                    return version
        return None

    def folders_beside(self, path: str) -> Iterator[str]:
        """Yield private directories that may be on the file's device, and create each. Raises OSError."""
        # The checkpoint directory may hang, so it is tried only if the script's own call would hang too.
        candidates = [self.versions] if self.versions and paths.within(path, self.versions_mount) else []
        device = posix.lstat(os.path.dirname(path)).st_dev
        # Scripts list the directories that they write, so this one is as far above those as it can be.
        top = None
        for folder in lineage(os.path.dirname(path)):
            if (found := paths.status(folder)) is None or found.st_dev != device:
                break
            top = folder if posix.access(folder, os.W_OK) else top
        for folder in [*candidates, *([f"{top}/{HIDDEN_VERSIONS}{os.geteuid()}"] if top else [])]:
            for made in (os.path.dirname(folder), folder):
                with contextlib.suppress(OSError):
                    posix.mkdir(made, 0o700)
            found = paths.status(folder)
            if found is None or not stat.S_ISDIR(found.st_mode) or found.st_mode & 0o077:
                continue
            # Another user may have made the hidden one. The checkpoints' server may map this user to another.
            if found.st_uid == os.geteuid() or folder == self.versions:
                yield folder

    def _version_name(self) -> str:
        return f"version-{os.getpid()}-{self.next_time_ns()}"


def _free_bytes(path: str) -> int:
    disk = posix.statvfs(path)
    return disk.f_bavail * disk.f_frsize
