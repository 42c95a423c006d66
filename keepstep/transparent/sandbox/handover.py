"""Moves what the warm-up still holds from the sandbox's files to the real ones."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import stat
from collections.abc import Collection, Iterator

from keepstep.system.linux import O_PATH
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.memory_maps import Map, writable_maps
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.sandbox.shadow import ShadowEntry
from keepstep.transparent.sandbox.view import View

_DIGIT = re.compile(r"\d")
_KEPT_FLAGS = os.O_ACCMODE | os.O_APPEND | os.O_NONBLOCK | os.O_DIRECTORY | O_PATH


class Handover:
    """Lists the open files and maps while the sandbox is active. `finish` moves them once it is not.

    Attributes:
        dropped: The open files that `finish` has left in the sandbox, because the job has none of that name.
    """

    def __init__(self, view: View) -> None:
        self.dropped: list[os.stat_result] = []
        self._view = view
        self._descriptors = list(self._find_descriptors())
        self._maps = list(self._find_maps())
        try:
            self._directory = view.shadow.visible_path(posix.getcwd())
        except FileNotFoundError:  # the script has removed it
            self._directory = posix.readlink("/proc/self/cwd").removesuffix(" (deleted)")

    def _sandboxed(self, location: str) -> ShadowEntry | None:
        if not location.startswith("/") or location.endswith(" (deleted)"):
            return None
        if self._view.places.is_own(self._view.shadow.visible_path(location)):
            return None  # before any lookup, because the storage of the logs may hang
        entry = self._view.find(location, follow=False)
        return None if self._view.places.is_own(entry.path) else entry

    def _find_descriptors(self) -> Iterator[tuple[int, str, os.stat_result]]:
        for descriptor in map(int, posix.listdir("/proc/self/fd")):
            with contextlib.suppress(OSError):  # closed meanwhile
                if (entry := self._sandboxed(posix.readlink(f"/proc/self/fd/{descriptor}"))) is None:
                    continue
                found, flags = os.fstat(descriptor), fcntl.fcntl(descriptor, fcntl.F_GETFL)
                # A reader keeps its file: a change of contents under it would be worse than old contents.
                written = stat.S_ISREG(found.st_mode) and flags & os.O_ACCMODE and entry.private
                if written or (stat.S_ISDIR(found.st_mode) and not flags & O_PATH):
                    yield descriptor, entry.path, found

    def _find_maps(self) -> Iterator[Map]:
        for mapping in writable_maps():
            if (entry := self._sandboxed(mapping.path)) is not None and entry.private:
                yield mapping._replace(path=entry.path)

    def written_files(self, *, only_logs: bool) -> set[str]:
        """Return the files that are open only for writing, or else those that are mapped or also open for reading."""
        found = set() if only_logs else {mapping.path for mapping in self._maps}
        wanted = os.O_WRONLY if only_logs else os.O_RDWR
        for descriptor, path, _ in self._descriptors:
            with contextlib.suppress(OSError):  # closed meanwhile
                if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == wanted:
                    found.add(path)
        return found

    def finish(self, expected: Collection[str]) -> list[str]:
        """Point the descriptors and maps at the real files, and return warnings.

        Args:
            expected: The files that the rank was writing. A descriptor whose file is missing keeps the sandbox's
                version, unless it is a log that stands for one of these.
        """
        warnings = []
        # A directory that only the warm-up has made would be left behind empty. The restore enters the right one.
        directory = self._directory
        while not os.path.isdir(directory):
            directory = os.path.dirname(directory)
        os.chdir(directory)
        for descriptor, path, found in self._descriptors:
            try:
                log = self._log_of_rank(descriptor, path, expected)
                _reopen(descriptor, log or path, found, create=log is not None)
            except FileNotFoundError:
                self.dropped.append(found)
            except OSError as error:
                warnings.append(f"what the script writes to {path} is lost: {error}")
        for mapping in self._maps:
            with contextlib.suppress(OSError):  # the map keeps working on the sandbox's file
                mapping.share()
        return warnings

    def _log_of_rank(self, descriptor: int, path: str, expected: Collection[str]) -> str | None:
        """Return the rank's log of the same name, for a log in a directory that only the warm-up has made."""
        if not fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND or os.path.isdir(os.path.dirname(path)):
            return None
        unclaimed = set(expected) - {own for _, own, _ in self._descriptors}
        logs = [log for log in unclaimed if os.path.basename(log) == os.path.basename(path)]
        hiding = self._view.hiding
        if hiding.history.pauses is not None:
            # These are the logs of an earlier job, which may have had another launch directory or output option.
            same_job = (log for log in logs if paths.within(log, hiding.start_directory))
            logs = [log for log in same_job if _DIGIT.sub("0", log) == _DIGIT.sub("0", path)]
        return logs[0] if len(logs) == 1 else None


def real_files_being_written(view: View) -> set[str]:
    """Return the job's files that this process has open for writing. The sandbox itself opens none."""
    # NCCL's log is meant to be real. Its name has placeholders such as %p.
    nccl_log = os.path.basename(os.environ.get("NCCL_DEBUG_FILE", ""))
    nccl_pattern = re.sub("%.", ".*", re.escape(nccl_log))
    written = set()
    for descriptor in posix.listdir("/proc/self/fd"):
        link = f"/proc/self/fd/{descriptor}"
        with contextlib.suppress(OSError):  # closed meanwhile
            path = posix.readlink(link)
            is_written = path.startswith("/") and posix.lstat(link).st_mode & stat.S_IWUSR
            if (
                not is_written
                or path.startswith("/dev/")
                or view.places.is_own(path)
                or re.fullmatch(nccl_pattern, os.path.basename(path))
            ):
                continue
            if view.is_jobs_file(link) and stat.S_ISREG(posix.stat(link).st_mode):
                written.add(path)
    return written


def reopen_real_files(shadow_root: str) -> None:
    """In a child, after its parent has left: point the descriptors that write to the tree at the real files."""
    for descriptor in map(int, posix.listdir("/proc/self/fd")):
        with contextlib.suppress(
            OSError
        ):  # it is closed, or its file has a name that is unique to this process
            location = posix.readlink(f"/proc/self/fd/{descriptor}").removesuffix(" (deleted)")
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
            if not flags & os.O_ACCMODE or not location.startswith(f"{shadow_root}/"):
                continue
            found = os.fstat(descriptor)
            # It no longer shares its position with the parent's descriptor, and must not overwrite the parent's lines.
            if os.lseek(descriptor, 0, os.SEEK_CUR) >= found.st_size:
                fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | os.O_APPEND)
            _reopen(descriptor, location.removeprefix(shadow_root), found, create=False)


def _reopen(descriptor: int, path: str, found: os.stat_result, *, create: bool) -> None:
    if not os.path.samestat(found, os.fstat(descriptor)):
        return
    flags, regular = fcntl.fcntl(descriptor, fcntl.F_GETFL) & _KEPT_FLAGS, stat.S_ISREG(found.st_mode)
    real = os.open(path, flags | (os.O_CREAT if create and regular else 0), stat.S_IMODE(found.st_mode))
    try:
        if regular:
            position = os.lseek(descriptor, 0, os.SEEK_CUR)
            os.lseek(real, *((0, os.SEEK_END) if position >= found.st_size else (position, os.SEEK_SET)))
        os.dup2(real, descriptor, inheritable=os.get_inheritable(descriptor))
    finally:
        os.close(real)
