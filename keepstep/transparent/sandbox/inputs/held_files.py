"""Follows the files that a rank and its loader workers have open or mapped.

A process keeps reading a file that was replaced, whereas its replacement opens the new one under the same name.
So the rank has its agent keep the files that a replacement on this node could be given.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import re
import stat
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from keepstep.system.mounts import mount_types
from keepstep.transparent import notices
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.inputs.locations import resolved
from keepstep.transparent.sandbox.inputs.record import InputFile, InputKind, decode_files
from keepstep.transparent.sandbox.inputs.recording import MAX_FILES
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.wire.messages import HeldInput
from keepstep.worker.process.inputs.setup_inputs import recorded_name

_DELETED = " (deleted)"
# These file systems rename a file that is removed while it is open, and then refuse to remove its directory.
_RENAMING_TYPES = ("nfs", "fuse", "cifs", "smb", "virtiofs", "9p")
_REMOVED = re.compile(r"( \(deleted\)|/\.(nfs|fuse_hidden)[0-9a-f]{16,})$")


class _OpenedFile(NamedTuple):
    path: str
    inode: int


class ProcessFiles:
    """The files that a process only reads, according to /proc. It has none once it has exited.

    Attributes:
        data: Where to read each file. The name of a replaced one leads to its successor, but a descriptor does not.
        code: The paths of its shared libraries.
        handles: The inode of each map and each descriptor, with its address or number. A fork inherits them.
        removed: By inode, a descriptor's link in /proc for each file that has been removed or replaced.
    """

    def __init__(self, pid: int) -> None:
        self.data: dict[_OpenedFile, str] = {}
        self.code: set[str] = set()
        self.handles: set[tuple[int, str]] = set()
        self.removed: dict[int, str] = {}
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
            addresses, permissions, _, _, inode, shown = line.split(maxsplit=5)
            path = shown.removesuffix(_DELETED)
            if "x" in permissions:
                self.code.add(path)
            elif permissions == "rw-s":
                self._written.add(path)
            else:
                self.data[_OpenedFile(path, int(inode))] = shown
                self.handles.add((int(inode), addresses.partition("-")[0]))

    def _read_descriptors(self, pid: int) -> None:
        mapped = {shown: opened for opened, shown in self.data.items()}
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
                opened = mapped.get(shown) or _OpenedFile(path, posix.stat(link).st_ino)
                # The descriptor's number may soon belong to another file, so the name is safer while it is valid.
                is_replaced = shown != path and posix.access(path, os.F_OK)
                self.data[opened] = link if is_replaced else shown
                self.handles.add((opened.inode, descriptor))
                if _REMOVED.search(shown):
                    self.removed[opened.inode] = link


def _python_children() -> list[int]:
    """Return the main thread's child processes that run this interpreter, such as loader workers."""
    found = []
    with contextlib.suppress(OSError), files.open(f"/proc/self/task/{os.getpid()}/children", "rb") as file:
        for pid in map(int, file.read().split()):
            with contextlib.suppress(OSError):
                if posix.readlink(f"/proc/{pid}/exe") == posix.readlink("/proc/self/exe"):
                    found.append(pid)
    return found


def paths_in_use() -> set[str]:
    """Return the canonical paths of the files that this process and its loader workers hold, unless they are removed."""
    return {place for pid in (*_python_children(), os.getpid()) for place in ProcessFiles(pid).data.values()}


def _ambiguous_inodes(opened: Iterable[_OpenedFile]) -> set[int]:
    """Return the inodes of the files that are held in several versions. A restore could not tell who had which."""
    first: dict[str, int] = {}
    found = set()
    for path, inode in opened:
        if first.setdefault(path, inode) != inode:
            found |= {first[path], inode}
    return found


class _HeldObject(NamedTuple):
    name: str
    file: InputFile | None
    writes: bool


class HeldFiles:
    """The versions of the held files. A capture reports those of Python's objects, and `scan` finds the others.

    Args:
        examine: Takes a file's path and where to read it. Returns its version, or None if it is no input.
    """

    def __init__(self, directory: str, examine: Callable[[str, str], InputFile | None]) -> None:
        self._directory = directory
        self._examine = examine
        self._of_objects: weakref.WeakKeyDictionary[Any, _HeldObject] = weakref.WeakKeyDictionary()
        self._scanned: dict[_OpenedFile, InputFile | None] = {}
        self._lasting: dict[str, InputFile] = {}
        self._page = b"{}"
        # For `to_keep`. Each is replaced, and never changed, because two threads use them.
        self._own: ProcessFiles | None = None  # as of the last scan
        self._reopened_inodes: set[int] = set()  # as of the last scan
        self._supplied_inodes: set[int] = set()  # that the warm-up has got from the agent
        self._in_objects: list[_HeldObject] = []  # as of the last call of `page`
        #: By name, as of the last call of `page`. It is replaced, and never changed.
        self.current: dict[str, InputFile] = {}

    def note_object(self, holder: Any, path: str, location: str, *, writes: bool = False) -> None:
        """Note a file object or a memory map that a restore would open again by its `path`. Training thread."""
        if holder not in self._of_objects:
            name = recorded_name(path, self._directory)
            self._of_objects[holder] = _HeldObject(name, self._examine(path, location), writes)

    def take_over(self, page: bytes, kept: Iterable[str], recorded: Mapping[str, InputFile]) -> None:
        """Continue from the `page` of a snapshot that is about to be restored.

        Args:
            kept: The names of the files that this process gets from the agent.
            recorded: The files of the rank's record.
        """
        self.current = decode_files(json.loads(page))
        self._page = page
        supplied = (self.current.get(name) or recorded.get(name) for name in kept)
        self._supplied_inodes = {file.stamp.inode for file in supplied if file is not None}

    def scan(self, *, with_children: bool) -> dict[str, InputFile]:
        """Return the files that are held now. Only those that two scans in a row have found go into the `page`."""
        locations: dict[_OpenedFile, str] = {}
        children = [ProcessFiles(pid) for pid in (_python_children() if with_children else ())]
        own = ProcessFiles(os.getpid())
        for process in (*children, own):
            locations |= process.data
        # A loader worker that has opened a file itself will open that path in a replacement too.
        reopened = {inode for child in children for inode, _ in child.handles - own.handles}
        self._reopened_inodes = (reopened - self._supplied_inodes) | _ambiguous_inodes(locations)
        self._own = own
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
        self._in_objects = [held for holder, held in self._of_objects.items() if not holder.closed]
        for name, file, _ in self._in_objects:
            if file is not None:
                current[name] = file
        if current != self.current:
            self.current = current
            self._page = json.dumps(current).encode()
        return self._page

    def to_keep(self, of_setup: Mapping[str, InputFile]) -> tuple[HeldInput, ...] | None:
        """Return the files that a replacement could get from the agent, or None before the first scan.

        Those are the files that a restore opens again, and those that the setup has opened through the sandbox.

        Args:
            of_setup: The record's held files, by name.
        """
        if (own := self._own) is None:
            return None
        objects = [(name, file, writes) for name, file, writes in self._in_objects if file is not None]
        held_inodes = {opened.inode for opened in own.data}
        candidates = [(name, file) for name, file in of_setup.items() if file.stamp.inode in held_inodes]
        candidates += [(name, file) for name, file, _ in objects]
        excluded = self._reopened_inodes | {file.stamp.inode for _, file, writes in objects if writes}
        excluded |= _ambiguous_inodes(_OpenedFile(name, file.stamp.inode) for name, file, _ in objects)
        # A warm-up makes these itself, or opens them in native code.
        excluded |= {file.stamp.inode for file in of_setup.values() if file.is_generated}
        wanted = {}
        for name, file in candidates:
            inode = file.stamp.inode
            if file.kind is not InputKind.DATA or inode in excluded:
                continue
            path = os.path.join(self._directory, name)
            is_removed = inode in own.removed or inode in self._supplied_inodes
            if is_removed or _may_hold_early(path):
                wanted[file.stamp] = HeldInput(*file.stamp, own.removed.get(inode, path))
        return tuple(wanted.values())


@functools.lru_cache(2 * MAX_FILES)
def _may_hold_early(path: str) -> bool:
    """Return whether the script could not notice that the agent closes a file a little later than it does."""
    types = _mount_types()
    point = paths.enclosing(resolved(path), types)
    return point is not None and not types[point].startswith(_RENAMING_TYPES)


_mount_types = functools.cache(mount_types)
