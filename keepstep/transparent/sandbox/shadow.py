"""A copy-on-write view of the files that needs no privileges: changes go to a tree in the scratch space.

All state is in that tree, so forked children share it. `libc/tree.c` reads and writes the same format.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import time
from typing import NamedTuple

from keepstep.system.mounts import MAX_LINKS
from keepstep.transparent.sandbox import kernel, paths
from keepstep.transparent.sandbox.originals import posix

# A directory of this name holds an empty file for each deleted entry of its parent. Listings omit all that starts so.
MARKERS = ".keepstep-deleted-"
# Starts the target of a link that stands for a renamed real file, which is too costly to copy.
ALIAS = "/././."
_MAX_LISTED = 1000


class ShadowEntry(NamedTuple):
    """A path in the view, which need not exist."""

    path: str  # canonical, as the script would name it
    location: str  # where to read it
    private: bool = False  # whether the tree has it
    masked: bool = False  # whether the real file was deleted


class Shadow:
    """The tree of changes under `root`. Its methods raise OSError like the calls that they stand for."""

    def __init__(self, root: str) -> None:
        self.root = root
        paths.make_directories(root)

    def visible_path(self, location: str) -> str:
        """Return the script's name for a location."""
        if not location.startswith(self.root):
            return location
        return "/" + location[len(self.root) :].partition("/")[2]  # a listing's root has a suffix

    def find(self, path: str, *, follow: bool = True) -> ShadowEntry:
        """Resolve an absolute path."""
        pending = self.visible_path(path).split("/")[::-1]
        trail, links = [ShadowEntry("/", "/", private=True)], 0
        while pending:
            name = pending.pop()
            if name == "..":
                trail = trail[:-1] or trail
            elif name not in ("", "."):
                entry = self.child(trail[-1], name)
                if entry.path == "/proc":  # only the kernel can follow its links
                    rest = "/".join([entry.path, *reversed(pending)])
                    return ShadowEntry(rest, rest)
                if (follow or pending) and (target := paths.link_target(entry.location)) is not None:
                    if (links := links + 1) > MAX_LINKS:
                        raise kernel.error(errno.ELOOP, path)
                    pending += target.split("/")[::-1]
                    trail = trail[:1] if target.startswith("/") else trail
                else:
                    trail.append(entry)
        return trail[-1]

    def child(self, parent: ShadowEntry, name: str) -> ShadowEntry:
        """Return an entry of a directory, without following links."""
        path = f"{parent.path.rstrip('/')}/{name}"
        copy = self.root + path
        masked = parent.masked or (parent.private and paths.status(self._marker(path)) is not None)
        if not parent.private or (found := paths.status(copy)) is None:
            return ShadowEntry(path, copy if masked else path, False, masked)
        if stat.S_ISDIR(found.st_mode) and not masked and paths.is_directory(path):
            return ShadowEntry(path, path, True, False)
        if stat.S_ISLNK(found.st_mode) and (target := posix.readlink(copy)).startswith(ALIAS):
            return ShadowEntry(path, target[len(ALIAS) :], True, masked)
        return ShadowEntry(path, copy, True, masked)

    def _marker(self, path: str) -> str:
        folder, name = os.path.split(path)
        return f"{self.root}{folder}/{MARKERS}/{name}"

    def names(self, folder: ShadowEntry) -> list[str]:
        """List a directory."""
        names = posix.listdir(folder.location)
        if not folder.private:
            return names
        changes = posix.listdir(self.root + folder.path)
        if any(name.startswith(MARKERS) for name in changes):
            names = [name for name in names if paths.status(self.child(folder, name).location)]
        return [name for name in dict.fromkeys(names + changes) if not name.startswith(MARKERS)]

    def listing(self, folder: ShadowEntry) -> str:
        """Return a directory of empty files with the names in `folder`, for a program that lists it itself."""
        if not folder.private:
            return folder.location
        names = self.names(folder)
        if len(names) > _MAX_LISTED or set(names) == set(posix.listdir(folder.location)):
            return folder.location
        listing = f"{self.root}-{time.monotonic_ns()}{folder.path}"
        paths.make_directories(listing)
        for name in names:
            if paths.is_directory(self.child(folder, name).location):
                posix.mkdir(f"{listing}/{name}")
            else:
                os.close(posix.open(f"{listing}/{name}", os.O_CREAT, 0o600))
        return listing

    def _prepare(self, entry: ShadowEntry, *, changes_parent: bool = True) -> str:
        """Return the entry's place in the tree, whose parent then exists."""
        parent = self.find(os.path.dirname(entry.path))
        if not stat.S_ISDIR(posix.stat(parent.location).st_mode):
            raise kernel.error(errno.ENOTDIR, entry.path)
        if changes_parent:
            _check_writable(parent.location)
        paths.make_directories(self.root + parent.path)
        return self.root + entry.path

    def _prepare_new(self, entry: ShadowEntry) -> str:
        """Like `_prepare`, for a missing entry. A write through an alias whose file is gone would create a real one."""
        copy = self._prepare(entry)
        if entry.private and entry.location != copy and paths.link_target(copy) is not None:
            posix.unlink(copy)
        return copy

    def for_open(self, entry: ShadowEntry, flags: int) -> str:
        """Return the location to open for writing with these flags."""
        found = paths.status(entry.location)
        if found is None:
            if not flags & os.O_CREAT:
                raise kernel.error(errno.ENOENT, entry.path)
            return self._prepare_new(entry)
        if flags & os.O_CREAT and flags & os.O_EXCL:
            raise kernel.error(errno.EEXIST, entry.path)
        if not stat.S_ISREG(found.st_mode) or entry.location == self.root + entry.path:
            return entry.location
        _check_writable(entry.location)
        return self.copy(entry, contents=not flags & os.O_TRUNC)

    def copy(self, entry: ShadowEntry, *, contents: bool = True) -> str:
        """Copy a regular file into the tree, and return the copy."""
        copy = self._prepare(entry, changes_parent=False)
        if entry.location != copy:
            if entry.private:
                posix.unlink(copy)
            paths.copy_file(entry.location, copy, contents=contents)
        return copy

    def for_creation(self, entry: ShadowEntry) -> str:
        """Return the location at which to create a directory, link or special file."""
        if paths.status(entry.location):
            raise kernel.error(errno.EEXIST, entry.path)
        return self._prepare_new(entry)

    def remove(self, entry: ShadowEntry) -> None:
        """Remove a file, or a directory with its contents."""
        copy = self._prepare(entry)
        if entry.private:
            paths.remove_tree(copy)
        if not entry.masked and paths.status(entry.path):
            paths.make_empty_file(self._marker(entry.path))

    def move(self, source: ShadowEntry, target: ShadowEntry) -> None:
        """Rename `source` to `target`, which does not exist."""
        self._prepare(source)
        self._transfer(source, self._prepare_new(target))
        self.remove(self.find(source.path, follow=False))

    def _transfer(self, source: ShadowEntry, target: str) -> None:
        mode = posix.lstat(source.location).st_mode
        if stat.S_ISDIR(mode):
            posix.mkdir(target)
            for name in self.names(source):
                with contextlib.suppress(FileNotFoundError):  # the job has removed it meanwhile
                    self._transfer(self.child(source, name), f"{target}/{name}")
        elif source.private:
            posix.rename(self.root + source.path, target)
        else:
            posix.symlink(posix.readlink(source.path) if stat.S_ISLNK(mode) else ALIAS + source.path, target)


def _check_writable(location: str) -> None:
    """Fail as the real write would: libraries choose another directory then."""
    if posix.access(location, os.W_OK, effective_ids=True):
        return
    is_read_only = posix.statvfs(location).f_flag & os.ST_RDONLY
    raise kernel.error(errno.EROFS if is_read_only else errno.EACCES, location)
