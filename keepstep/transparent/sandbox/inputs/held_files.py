"""Follows the files that a rank and its loader workers have open or mapped.

A process keeps reading a file that was replaced, whereas its replacement opens the new one under the same name.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import stat
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from keepstep.transparent import notices
from keepstep.transparent.sandbox.inputs.record import InputFile
from keepstep.transparent.sandbox.inputs.recording import MAX_FILES
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.worker.process.inputs.setup_inputs import recorded_name

_DELETED = " (deleted)"


class _OpenedFile(NamedTuple):
    path: str
    inode: int


class ProcessFiles:
    """The files that a process only reads, according to /proc. It has none once it has exited.

    Attributes:
        data: Where to read each file. The name of a replaced one leads to its successor, but a descriptor does not.
        code: The paths of its shared libraries.
    """

    def __init__(self, pid: int) -> None:
        self.data: dict[_OpenedFile, str] = {}
        self.code: set[str] = set()
        self._written: set[str] = set()
        with contextlib.suppress(OSError):
            self._read_maps(pid)
            self._read_descriptors(pid)
        excluded = self.code | self._written
        self.data = {opened: place for opened, place in self.data.items() if opened.path not in excluded}

    def _read_maps(self, pid: int) -> None:
        with files.open(f"/proc/{pid}/maps", "rb") as file:
            lines = [os.fsdecode(line) for line in file.read().splitlines() if b" /" in line]
        for line in lines:
            _, permissions, _, _, inode, shown = line.split(maxsplit=5)
            path = shown.removesuffix(_DELETED)
            if "x" in permissions:
                self.code.add(path)
            elif permissions == "rw-s":
                self._written.add(path)
            else:
                self.data[_OpenedFile(path, int(inode))] = shown

    def _read_descriptors(self, pid: int) -> None:
        mapped = {opened.path: opened for opened in self.data}
        for descriptor in posix.listdir(f"/proc/{pid}/fd"):
            link = f"/proc/{pid}/fd/{descriptor}"
            with contextlib.suppress(OSError):  # closed meanwhile
                shown = posix.readlink(link)
                path = shown.removesuffix(_DELETED)
                if int(descriptor) <= 2 or not path.startswith("/"):
                    continue
                if posix.lstat(link).st_mode & stat.S_IWUSR:
                    self._written.add(path)
                    continue
                opened = mapped.get(path) or _OpenedFile(path, posix.stat(link).st_ino)
                # The descriptor's number may soon belong to another file, so the name is safer while it is valid.
                is_replaced = shown != path and posix.access(path, os.F_OK)
                self.data[opened] = link if is_replaced else shown


def _python_children() -> list[int]:
    """Return the main thread's child processes that run this interpreter, such as loader workers."""
    found = []
    with contextlib.suppress(OSError), files.open(f"/proc/self/task/{os.getpid()}/children", "rb") as file:
        for pid in map(int, file.read().split()):
            with contextlib.suppress(OSError):
                if posix.readlink(f"/proc/{pid}/exe") == posix.readlink("/proc/self/exe"):
                    found.append(pid)
    return found


class HeldFiles:
    """The versions of the held files. A capture reports those of Python's objects, and `scan` finds the others.

    Args:
        examine: Takes a file's path and where to read it. Returns its version, or None if it is no input.
    """

    def __init__(self, directory: str, examine: Callable[[str, str], InputFile | None]) -> None:
        self._directory = directory
        self._examine = examine
        self._of_objects: weakref.WeakKeyDictionary[Any, dict[str, InputFile]] = weakref.WeakKeyDictionary()
        self._scanned: dict[_OpenedFile, InputFile | None] = {}
        self._lasting: dict[str, InputFile] = {}
        self._page = b"{}"
        #: By name, as of the last call of `page`. It is replaced, and never changed.
        self.current: dict[str, InputFile] = {}

    def note_object(self, holder: Any, path: str, location: str) -> None:
        """Note a file object or a memory map that a restore would open again by its `path`. Training thread."""
        if holder not in self._of_objects:
            file = self._examine(path, location)
            self._of_objects[holder] = {} if file is None else {recorded_name(path, self._directory): file}

    def scan(self, *, with_children: bool) -> dict[str, InputFile]:
        """Return the files that are held now. Only those that two scans in a row have found go into the `page`."""
        locations: dict[_OpenedFile, str] = {}
        for pid in (*(_python_children() if with_children else ()), os.getpid()):
            locations |= ProcessFiles(pid).data
        if len(locations) > MAX_FILES:
            notices.add(
                f"the script has more than {MAX_FILES} files open or mapped, and a change in the others would "
                "not be noticed. Keep them unchanged while the job runs"
            )
        before = self._scanned
        self._scanned = {
            opened: before[opened] if opened in before else self._examine(opened.path, location)
            for opened, location in itertools.islice(sorted(locations.items()), MAX_FILES)
        }
        found = {}
        lasting = {}
        for opened, file in self._scanned.items():
            if file is not None:
                name = recorded_name(opened.path, self._directory)
                found[name] = file
                if opened in before:
                    lasting[name] = file
        self._lasting = lasting
        return found

    def page(self) -> bytes:
        """Return the files for this commit point's record. It is the same object until they change."""
        current = self._lasting.copy()
        for holder, named in self._of_objects.items():
            if not holder.closed:
                current |= named
        if current != self.current:
            self.current = current
            self._page = json.dumps(current).encode()
        return self._page
