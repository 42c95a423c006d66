"""`NewFiles`: what a warm-up has created and the real file system lacks. README.md says which of it becomes real."""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import stat
import zlib
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.transparent.sandbox.shadow import ALIAS, MARKERS

_COMPARED_BYTES = 64 << 10
# SQLite would apply such a file to a database that it does not belong to.
_COMPANION = re.compile(r"-(wal|shm|journal)$")


class _SetupVersion(NamedTuple):
    """A file at the end of the setup. For a directory or a link, both fields are 0."""

    size_bytes: int
    head_checksum: int


class NewFiles:
    """Copies entries of the shadow tree under `root` to the real file system, and never replaces one.

    Attributes:
        warnings: One for each entry that could not be copied.
    """

    def __init__(self, root: str) -> None:
        self.warnings: list[str] = []
        self._root = root
        self._of_setup: dict[str, _SetupVersion] | None = None

    def missing(self, folder: str = "") -> Iterator[str]:
        """Yield the entries that have no real one of the same name, each directory before its contents."""
        for name in self._names(folder):
            path = f"{folder}/{name}"
            is_directory = paths.is_directory(self._root + path)
            if paths.status(path) is None:
                if self._stands_for_real_files(path):
                    continue
                yield path
            elif not paths.is_directory(path):
                continue
            if is_directory:
                yield from self.missing(path)

    def written(self, folder: str = "") -> Iterator[str]:
        """Yield the files that the warm-up has written, whether or not they have a real one of the same name."""
        for name in self._names(folder):
            path = f"{folder}/{name}"
            if paths.is_directory(self._root + path):
                yield from self.written(path)
            elif not self._stands_for_real_files(path):
                yield path

    def _names(self, folder: str) -> list[str]:
        try:
            return [name for name in posix.listdir(self._root + folder) if not name.startswith(MARKERS)]
        except OSError:  # it is no directory, or has been removed meanwhile
            return []

    def _stands_for_real_files(self, path: str) -> bool:
        """Whether the warm-up has only renamed the entry, or removed something from it."""
        location = self._root + path
        if (target := paths.link_target(location)) is not None:
            return target.startswith(ALIAS)
        if paths.status(f"{location}/{MARKERS}") is not None:
            return True
        names = self._names(path)
        return bool(names) and all(self._stands_for_real_files(f"{path}/{name}") for name in names)

    def end_setup(self) -> None:
        """Note the setup's output, since what the warm-up's steps write is wrong. Later calls do nothing."""
        if self._of_setup is None:
            self._of_setup = {path: self._version(path) for path in self.missing()}

    def _version(self, path: str, limit_bytes: int = _COMPARED_BYTES) -> _SetupVersion:
        found = paths.status(self._root + path)
        if found is not None and stat.S_ISREG(found.st_mode):
            with contextlib.suppress(OSError), files.open(self._root + path, "rb") as file:
                return _SetupVersion(found.st_size, zlib.crc32(file.read(min(limit_bytes, _COMPARED_BYTES))))
        return _SetupVersion(0, 0)

    def publish(
        self,
        history: History,
        is_needed: Callable[[str], bool],
        *,
        logs: Collection[str] = (),
        in_use: Collection[str] = (),
    ) -> list[str]:
        """Create the missing entries that the rank needs, unless the job has removed them. Returns those.

        Args:
            logs: The files that are open only for writing.
            in_use: The files and directories that the process may read again, which keep all their contents.
        """
        missing = dict.fromkeys(self.missing())
        removed = history.removed()
        published: dict[str, None] = {}
        for path in missing:
            folder = os.path.dirname(path)
            if path in removed or not is_needed(path) or (folder in missing and folder not in published):
                continue
            if _COMPANION.search(path) and _COMPANION.sub("", path) not in missing:
                continue
            size_bytes = None
            if self._of_setup is not None and paths.enclosing(path, in_use) is None:
                if path in self._of_setup:
                    size_bytes = self._size_before_appends(path, self._of_setup[path])
                elif path in logs:
                    size_bytes = 0
                elif not paths.is_directory(self._root + path):
                    continue
                elif folder not in published and history.shares_storage(path):
                    continue  # the rank's own first steps have made it too
            try:
                self._create(path, size_bytes)
            except FileExistsError:  # another rank was first
                pass
            except OSError as error:
                self.warnings.append(f"{path}, which the script's setup has created, is lost: {error}")
                continue
            published[path] = None
        return list(published)

    def _size_before_appends(self, path: str, old: _SetupVersion) -> int | None:
        now = self._version(path, old.size_bytes)
        return (
            old.size_bytes
            if now.size_bytes > old.size_bytes and now.head_checksum == old.head_checksum
            else None
        )

    def _create(self, path: str, size_bytes: int | None) -> None:
        location = self._root + path
        mode = posix.lstat(location).st_mode
        if stat.S_ISDIR(mode):
            posix.mkdir(path, stat.S_IMODE(mode) | stat.S_IRWXU)
        elif stat.S_ISLNK(mode):
            posix.symlink(posix.readlink(location), path)
        elif stat.S_ISREG(mode):
            # Another rank may read the file, or create it, at any time.
            draft = f"{os.path.dirname(path)}/.keepstep-{secrets.token_hex(8)}"
            try:
                paths.copy_file(location, draft)
                if size_bytes is not None:
                    posix.truncate(draft, size_bytes)
                _name_unless_taken(draft, path)
            finally:
                with contextlib.suppress(FileNotFoundError):
                    posix.unlink(draft)


def _name_unless_taken(draft: str, path: str) -> None:
    try:
        posix.link(draft, path)
    except OSError:  # some file systems have no hard links
        if paths.status(path) is None:
            posix.rename(draft, path)
