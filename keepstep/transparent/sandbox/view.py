"""The files as the warm-up sees them: the real ones, less the hidden ones, plus its own changes.

A change goes to the real file if the path is shared, and otherwise to the shadow tree.
The methods raise OSError like the calls that they stand for.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import sys
from collections.abc import Callable
from pathlib import PurePath
from typing import Protocol

from keepstep.transparent.sandbox import checkpoints, kernel, paths
from keepstep.transparent.sandbox.hiding import SMALL_BYTES, Hiding
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.sandbox.places import Places
from keepstep.transparent.sandbox.shadow import Shadow, ShadowEntry
from keepstep.worker.process.inputs.setup_recorder import WRITE_FLAGS

_MAX_CHECKED_ENTRIES = 1000


class FileObserver(Protocol):
    """Learns which of the job's files the script looks for, and may overrule their hiding."""

    def shows(self, path: str, *, listed: bool) -> bool: ...

    def reads(self, path: str, found: os.stat_result) -> None: ...


class View:
    """File operations on entries, for the patched Python functions and for child processes."""

    def __init__(self, places: Places, history: History) -> None:
        self.places = places
        self.shadow = Shadow(f"{places.data}/files")
        installed = [folder for folder in sys.path if folder.endswith(("/site-packages", "/dist-packages"))]
        folders = (os.path.dirname(os.__file__), *installed)
        self._libraries = {f"{folder}/": self.shadow.root + os.path.realpath(folder) for folder in folders}
        #: The directories that lead to the installed modules.
        self.library_parents = {
            str(parent) for folder in folders for parent in PurePath(folder, "any").parents
        }
        self._caches = places.caches()
        self._shared_caches: set[str] = set()
        #: Tells native code of a cache, at the latest when Python first uses it.
        self.on_shared: Callable[[str], None] = lambda folder: None
        self.hiding = Hiding(history, self._is_exempt, f"{places.data}/pinned")
        #: Once hiding has ended: when each real file or directory that the script has read was last changed.
        self.consulted: dict[str, int] = {}
        self._forgiven: set[str] = set()
        self.observer: FileObserver | None = None
        self._was_overruled = False
        #: Whether a missing file is created for real, because the setups of other ranks may wait for it.
        self.shares_new_files = False
        #: The paths to which that has applied, and whether each was missing.
        self.shared_files: dict[str, bool] = {}

    def find(self, path: str, dir_fd: int | None = None, *, follow: bool = True) -> ShadowEntry:
        """Resolve a path as the script gives it."""
        if not path:
            raise kernel.error(errno.ENOENT, path)
        if not path.startswith("/"):
            path = f"{posix.getcwd() if dir_fd is None else posix.readlink(f'/proc/self/fd/{dir_fd}')}/{path}"
        mounts = paths.mounts()
        used = len(mounts.used)
        mounts.note_use(path)
        if len(mounts.used) > used:
            self._caches = self.places.caches()
        return self.shadow.find(path, follow=follow)

    def is_unchanged_library(self, path: object) -> bool:
        """Whether `path` is among the installed modules, and the shadow tree has none of those."""
        text = os.fspath(path) if isinstance(path, os.PathLike) else path
        if isinstance(text, str) and "/.." not in text:
            for folder, copy in self._libraries.items():
                if text.startswith(folder):
                    return not posix.access(copy, os.F_OK)
        return False

    def _is_exempt(self, path: str) -> bool:
        return self.places.is_own(path) or paths.enclosing(path, self._caches) is not None

    def is_shared(self, entry: ShadowEntry) -> bool:
        """Whether changes to the entry go to the real file."""
        return self._is_always_shared(entry) or self._is_new(entry)

    def _is_new(self, entry: ShadowEntry, *, or_empty: bool = False) -> bool:
        """Whether `shares_new_files` applies. Once it does, it also covers all that is later under that name."""
        path = entry.path
        if not self.shares_new_files or entry.masked or entry.location != path:
            return False
        found = paths.status(path)
        if not self.shared_files.keys().isdisjoint([path, *map(str, PurePath(path).parents)]):
            self.shared_files.setdefault(path, found is None)
            return True
        if found is None:
            is_new = paths.is_directory(os.path.dirname(path))
        else:
            is_new = or_empty and stat.S_ISREG(found.st_mode) and not found.st_size
        if is_new:
            self.shared_files[path] = found is None
            with contextlib.suppress(OSError):  # native code then writes it in the sandbox
                self.on_shared(path)
        return is_new

    def _is_always_shared(self, entry: ShadowEntry) -> bool:
        if entry.masked:
            return False
        if self.places.is_own(entry.path):
            return True
        self._caches = self.places.caches()
        if (cache := paths.enclosing(entry.path, self._caches)) is None:
            return False
        if cache not in self._shared_caches:
            paths.make_directories(os.path.dirname(cache))
            self.on_shared(cache)
            self._shared_caches.add(cache)
        return True

    def _job_status(self, entry: ShadowEntry) -> os.stat_result | None:
        """Return the status of a real file that may have changed since the job started."""
        found = None if entry.private or entry.masked else paths.status(entry.path)
        if found is None or found.st_ctime_ns < self.hiding.history.started_ns:
            return None
        return found

    def _is_shown(self, path: str, *, listed: bool = False) -> bool:
        """Whether the observer overrules the hiding of a file."""
        is_shown = self.observer is not None and self.observer.shows(path, listed=listed)
        self._was_overruled |= is_shown
        return is_shown

    def _hide(self, entry: ShadowEntry) -> None:
        if not self._is_shown(entry.path):
            raise kernel.error(errno.ENOENT, entry.path)

    def look_up(self, given: str, entry: ShadowEntry, flags: int | None = None) -> ShadowEntry:
        """Return the `entry` that the script calls `given` as the rank's setup found it, which may be not at all.

        Args:
            flags: Those with which the script opens it, if it does.
        """
        name = os.path.abspath(given)
        inputs = process_inputs()
        writes = flags is not None and flags & WRITE_FLAGS
        supply = None if writes or entry.masked or entry.private else inputs.supply
        if supply is not None:
            if (location := supply.stand_in(name, opens=flags is not None)) is not None:
                if flags is not None:
                    inputs.reads.note_stand_in(name)
                return ShadowEntry(entry.path, location, masked=True)
            if supply.precedes_job(name):
                self.hiding.uncover(entry.path)
        found = self._job_status(entry)
        if found is not None and self.hiding.was_found(name, entry.path, found) is False:
            self._hide(entry)
        if supply is not None and flags is not None:
            inputs.reads.note_read(name, is_later=not supply.is_in_setup)
        return entry

    def must_follow(self, entry: ShadowEntry) -> bool:
        """Whether a result of `look_up` is a link that the script takes for the file itself."""
        supply = process_inputs().supply
        return supply is not None and entry.location in supply.links

    def input_names(self, given: str, folder: ShadowEntry) -> list[str]:
        """Return the names that a listing must have because they lead to the rank's inputs, also if they are gone."""
        # A script that may choose among the job's checkpoints must not find one of them under a second name.
        if (supply := process_inputs().supply) is None or self._was_overruled:
            return []
        children = {
            name: self.shadow.find(f"{folder.path}/{name}", follow=False)
            for name in supply.names_in(os.path.abspath(given))
        }
        return [name for name, child in children.items() if not (child.masked or child.private)]

    def for_status(self, entry: ShadowEntry, *, follow: bool = True) -> str:
        """Return the location for an existence check."""
        if (found := self._job_status(entry)) is None:
            return entry.location
        # rmtree starts with lstat, and a script that calls it without a check has found the directory.
        if (follow or not stat.S_ISDIR(found.st_mode)) and self.hiding.hides(entry.path, found):
            self._hide(entry)
        return self.hiding.location(entry.path)

    def for_open(self, entry: ShadowEntry, flags: int) -> str:
        """Return the location to open with these flags."""
        if not flags & WRITE_FLAGS or flags & os.O_DIRECTORY:  # O_TMPFILE changes no directory
            self._consult(entry)
            if (found := self._job_status(entry)) is None:
                return entry.location
            if self.observer is not None:
                self.observer.reads(entry.path, found)
            if (location := self.hiding.for_reading(entry.path)) is None:
                raise kernel.error(errno.ENOENT, entry.path)
            return location
        if flags & os.O_CREAT:
            entry = self._with_parents(entry)
            entry = self._vacate(entry, exclusive=bool(flags & os.O_EXCL) and self.hiding.enabled)
        # An empty file has nothing to lose, and may be a lock that another rank has just created.
        is_real = self._is_always_shared(entry) or self._is_new(entry, or_empty=True)
        return entry.path if is_real else self.shadow.for_open(entry, flags)

    # Once hiding has ended, the script repeats a segment of the rank, on files that the job has changed since.

    def _consult(self, entry: ShadowEntry) -> None:
        if self.hiding.enabled or self._is_exempt(entry.path):
            return
        if entry.private and not paths.is_directory(entry.location):
            return
        path = entry.path
        while (found := paths.status(path)) is None and path != "/":  # it may have been removed
            path = os.path.dirname(path)
        if found is not None:
            self.consulted[entry.path] = found.st_ctime_ns

    def _with_parents(self, entry: ShadowEntry) -> ShadowEntry:
        """Create the directories of a new file, which another rank would have made."""
        if self.hiding.enabled or paths.status(entry.location):
            return entry
        if paths.status((parent := self.shadow.find(os.path.dirname(entry.path))).location):
            return entry
        self.make_directory(parent, 0o777)
        return self.shadow.find(entry.path, follow=False)

    def forgives_removal(self, entry: ShadowEntry) -> bool:
        """Whether the entry is missing because the rank has probably removed it already. It is so only once."""
        if self.hiding.enabled or paths.status(entry.location):
            return False
        self._consult(entry)
        if entry.path in self._forgiven or not checkpoints.is_numbered(entry.path):
            return False
        self._forgiven.add(entry.path)
        return True

    def for_creation(self, entry: ShadowEntry) -> str:
        """Return the location at which to create a link or a special file."""
        entry = self._vacate(entry, exclusive=True)
        return entry.path if self.is_shared(entry) else self.shadow.for_creation(entry)

    def for_metadata(self, entry: ShadowEntry) -> str | None:
        """Return the location for a change of mode, owner or times, or None to skip the change."""
        posix.lstat(entry.location)
        if paths.within(entry.location, self.shadow.root) or self.is_shared(entry):
            return entry.location
        return None

    def is_jobs_file(self, descriptor_link: str) -> bool:
        """Whether a link in /proc/PID/fd leads to a real file, whose mode, owner and times must stay."""
        path = paths.link_target(descriptor_link) or ""
        if not path.startswith("/") or self.is_shared(ShadowEntry(path, path)):
            return False
        return paths.status(path) is not None

    def _vacate(self, entry: ShadowEntry, *, exclusive: bool) -> ShadowEntry:
        """Remove a file of the job that is in the way of a new one, unlike when the rank started."""
        if self.is_shared(entry):
            return entry
        self.hiding.use(entry.path)
        if (found := self._job_status(entry)) is None:
            return entry
        if not self.hiding.hides(entry.path, found, listed=True) and (
            not exclusive or self.hiding.born_ns(entry.path, found) is None
        ):
            return entry
        return self._discard(entry)

    def _discard(self, entry: ShadowEntry) -> ShadowEntry:
        if self.is_shared(entry):
            try:
                paths.remove_tree(entry.path)
                return self.shadow.find(entry.path, follow=False)
            except OSError:
                pass  # a mount point, or another user's file
        self.shadow.remove(entry)
        return self.shadow.find(entry.path, follow=False)

    def names(self, folder: ShadowEntry) -> list[str]:
        """List a directory."""
        self._consult(folder)
        names = self.shadow.names(folder)
        if folder.location != folder.path or self._is_exempt(folder.path):
            return names
        unchanged = posix.stat(folder.path).st_ctime_ns < self.hiding.history.started_ns
        if unchanged and len(names) > _MAX_CHECKED_ENTRIES:
            return names
        recent = {
            name: found for name in names if (found := self._job_status(self.shadow.child(folder, name)))
        }
        empty = bool(recent) and self.hiding.looks_empty(folder.path)
        hidden = {
            name
            for name, found in recent.items()
            if (empty and found.st_size <= SMALL_BYTES)
            or self.hiding.hides(os.path.join(folder.path, name), found, listed=True)
        }
        if any(self._is_shown(os.path.join(folder.path, name), listed=True) for name in hidden):
            return names
        return [name for name in names if name not in hidden]

    def make_directory(self, entry: ShadowEntry, mode: int) -> None:
        """Create a directory."""
        entry = self._with_parents(entry)
        found = self._job_status(entry)
        if found is not None and stat.S_ISDIR(found.st_mode) and self.hiding.claim(entry.path, found):
            return
        if paths.status(entry.location):
            raise kernel.error(errno.EEXIST, entry.path)
        posix.mkdir(entry.path if self.is_shared(entry) else self.shadow.for_creation(entry), mode)

    def remove(self, entry: ShadowEntry, *, directory: bool) -> None:
        """Remove a file or an empty directory."""
        if self.is_shared(entry):
            (posix.rmdir if directory else posix.unlink)(entry.path)
            return
        if not self.forgives_removal(entry):
            self._check_replaceable(entry, directory=directory)
            self._discard(entry)

    def _check_replaceable(self, entry: ShadowEntry, *, directory: bool) -> None:
        if stat.S_ISDIR(posix.lstat(entry.location).st_mode) != directory:
            raise kernel.error(errno.ENOTDIR if directory else errno.EISDIR, entry.path)
        # What the warm-up has not seen, or the job has added since it looked, is not in the way.
        for name in self.names(entry) if directory else ():
            child = self.shadow.child(entry, name)
            if (found := self._job_status(child)) is None or self.hiding.born_ns(child.path, found) is None:
                raise kernel.error(errno.ENOTEMPTY, entry.path)

    def rename(self, source: ShadowEntry, target: ShadowEntry) -> None:
        """Rename a file or a directory."""
        if paths.status(source.location) is None:
            self._consult(source)
        directory = stat.S_ISDIR(posix.lstat(source.location).st_mode)
        # A new name for one of the job's files must not become a real copy of it.
        is_jobs = not self.is_shared(source) and paths.status(source.path) is not None
        shared = self.is_shared(source), self._is_always_shared(target) if is_jobs else self.is_shared(target)
        if all(shared) or source.path == target.path:
            posix.rename(source.location, target.location)
            return
        if paths.within(target.path, source.path):
            raise kernel.error(errno.EINVAL, source.path)
        if any(shared):
            self._rename_across(source, target, directory=directory)
            return
        self.hiding.use(target.path)
        if paths.status(target.location):
            self._check_replaceable(target, directory=directory)
            target = self._discard(target)
        self.shadow.move(source, target)

    def _rename_across(self, source: ShadowEntry, target: ShadowEntry, *, directory: bool) -> None:
        """Rename into or out of a shared directory, as for a temporary file that replaces an output."""
        if link := paths.link_target(source.location):
            posix.symlink(link, self.for_creation(target))
        elif directory:
            self.make_directory(target, 0o777)
            target = self.shadow.find(target.path)
            for name in self.shadow.names(source):
                self.rename(self.shadow.child(source, name), self.shadow.child(target, name))
        else:
            paths.copy_file(source.location, self.for_open(target, WRITE_FLAGS))
        self._discard(self.shadow.find(source.path, follow=False))

    def link(self, source: ShadowEntry, target: ShadowEntry) -> None:
        """Create a hard link. A write through it must not reach a real file, so the result may be a copy."""
        location = self.for_creation(target)
        shared = self.is_shared(source) and self.is_shared(target)
        if shared or all(paths.within(path, self.shadow.root) for path in (source.location, location)):
            posix.link(source.location, location)
            return
        paths.copy_file(source.location, location)

    def for_filling(self, folder: ShadowEntry) -> str:
        """Return a directory in which native code may create the files of `folder`."""
        if self._is_always_shared(self.shadow.child(folder, "any")) or self._is_new(folder):
            return folder.path
        paths.make_directories(self.shadow.root + folder.path)
        return self.shadow.root + folder.path

    def in_shadow_directory(self) -> bool:
        """Whether the working directory exists only in the shadow tree, which misleads relative paths."""
        return paths.within(posix.getcwd(), self.shadow.root)
