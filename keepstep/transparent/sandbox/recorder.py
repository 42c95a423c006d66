"""Records a rank's `History`, from the import of torch to its first commit point."""

from __future__ import annotations

import builtins
import collections
import contextlib
import dataclasses
import itertools
import os
import stat
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from keepstep.core.state.launch import MODEL_AWARE
from keepstep.patching.patches import Patches
from keepstep.transparent.sandbox import kernel, native
from keepstep.transparent.sandbox.history import (
    ANY_FILE,
    History,
    host_identity,
    name_key,
    path_key,
    process_start_ns,
)
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.sandbox.view import WRITE_FLAGS
from keepstep.worker.process import mode

MAX_SCANNED_ENTRIES = 2000
MAX_LOOKUPS_PER_DIRECTORY = 200  # of files that exist, and of those that do not
_MAX_ENTRIES_PER_DIRECTORY = 200
_CLOCK_REALTIME_COARSE = 5  # the clock of file timestamps
_NOT_RECORDED = (os.path.dirname(os.__file__) + "/", "/proc/", "/sys/")


class SetupRecorder:
    """Watches which files the setup looks for, and which directories it creates."""

    def __init__(self) -> None:
        started_ns, self._directory, self._pid = process_start_ns(), os.getcwd(), os.getpid()
        self._history = History(started_ns, None, _scan(started_ns), (), host_identity())
        self._history.publish()
        self._directories: dict[str, None] = {}
        self._found: dict[str, bool] = {}  # by absolute path
        self._written: set[str] = set()  # those of them that the setup has written since
        self._counts: collections.Counter[tuple[str, bool]] = collections.Counter()
        patches = self._patches = Patches()
        patches.function(os, "mkdir", self._mkdir)
        for name in ("stat", "lstat"):
            patches.function(os, name, self._look)
        patches.function(os, "access", self._access)
        patches.function(os, "open", self._os_open)
        patches.function(builtins, "open", self._open)
        for name in ("rename", "replace"):
            patches.function(os, name, self._rename)
        patches.spread()
        native.install(self._call_native, patches)

    def _absolute(self, path: object) -> str | None:
        """Return the name under which a path argument is recorded, if it is."""
        if isinstance(path, os.PathLike):
            path = os.fspath(path)
        if not isinstance(path, str) or "-packages/" in path or path.startswith(_NOT_RECORDED):
            return None
        if os.getpid() != self._pid:
            return None
        if mode.chosen() == MODEL_AWARE:
            self._patches.remove()
            return None
        try:
            return os.path.abspath(path)
        except OSError:  # the working directory is gone
            return None

    def _note(self, given: object, *, found: bool) -> None:
        if (path := self._absolute(given)) is None or path in self._written:
            return
        if path in self._found:
            self._found[path] |= found  # another rank has created it
            return
        group = (os.path.dirname(path), found)
        self._counts[group] += 1
        if self._counts[group] <= MAX_LOOKUPS_PER_DIRECTORY:
            self._found[path] = found

    def _note_write(self, given: object) -> None:
        if (path := self._absolute(given)) is not None and path in self._found:
            self._written.add(path)

    def _look(self, original: Any, /, path: Any, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("dir_fd") is not None:
            return original(path, *args, **kwargs)
        try:
            result = original(path, *args, **kwargs)
        except FileNotFoundError:
            self._note(path, found=False)
            raise
        self._note(path, found=True)
        return result

    def _access(self, original: Any, /, path: Any, *args: Any, **kwargs: Any) -> Any:
        result = original(path, *args, **kwargs)
        if kwargs.get("dir_fd") is None:
            self._note(path, found=result or posix.access(path, os.F_OK))
        return result

    def _os_open(self, original: Any, /, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("dir_fd") is None:
            process_inputs().note_open(path, writes=bool(flags & WRITE_FLAGS))
        if not flags & os.O_CREAT:
            return self._look(original, path, flags, *args, **kwargs)
        self._note_write(path)
        return original(path, flags, *args, **kwargs)

    def _open(self, original: Any, /, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
        if isinstance(mode, str) and "r" in mode:
            return self._look(original, file, mode, *args, **kwargs)
        self._note_write(file)
        return original(file, mode, *args, **kwargs)

    def _rename(self, original: Any, /, src: Any, dst: Any, **options: Any) -> None:
        original(src, dst, **options)
        self._note_write(dst)

    def _call_native(self, path: str, flags: int, original: Callable[[str | None], Any]) -> Any:
        process_inputs().note_open(path, writes=bool(flags & WRITE_FLAGS))
        if flags & WRITE_FLAGS:
            self._note_write(path)
        else:
            self._note(path, found=posix.access(path, os.F_OK))
        return original(None)

    def _mkdir(self, original: Any, /, path: Any, *args: Any, **kwargs: Any) -> None:
        if kwargs.get("dir_fd") is None and (folder := self._absolute(path)) is not None:
            self._directories[folder] = None
        original(path, *args, **kwargs)

    def finish(self) -> History:
        """Stop recording, and return the complete history. Later calls return the same."""
        if self._history.first_commit_ns is not None:
            return self._history
        self._patches.remove()
        lookups = dict(self._found)
        crowded = {group for group, count in self._counts.items() if count > MAX_LOOKUPS_PER_DIRECTORY}
        for folder, found in crowded:
            if not found and (folder, True) not in crowded:
                lookups[os.path.join(folder, ANY_FILE)] = False
        keys = {name_key(path, self._directory): found for path, found in lookups.items()}
        self._history = dataclasses.replace(
            self._history,
            first_commit_ns=file_time_ns(),
            directories=tuple(filter(os.path.isdir, self._directories)),
            written=tuple(_open_for_writing()),
            found=frozenset(key for key, found in keys.items() if found),
            missed=frozenset(key for key, found in keys.items() if not found),
        )
        self._history.publish()
        self._found, self._written, self._counts = {}, set(), collections.Counter()
        return self._history


def file_time_ns() -> int:
    """Return the timestamp that a file would get now."""
    return time.clock_gettime_ns(_CLOCK_REALTIME_COARSE)


def _open_for_writing() -> Iterator[str]:
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # closed meanwhile
            link = f"/proc/self/fd/{descriptor}"
            if os.lstat(link).st_mode & stat.S_IWUSR and os.path.isfile(path := os.readlink(link)):
                yield path


def _scan(started_ns: int) -> frozenset[int]:
    """Return the keys of the first files, breadth first, under the paths on the command line and `.`."""
    words = [word.rpartition("=")[2] for word in sys.argv[1:]]
    pending = collections.deque(os.path.realpath(word) for word in (*words, ".") if os.path.exists(word))
    seen, keys = set(pending), set()
    while pending:
        path = pending.popleft()
        with contextlib.suppress(OSError):
            if (kernel.birth_time_ns(path) or os.lstat(path).st_mtime_ns) < started_ns:
                keys.add(path_key(path))
            if len(seen) < MAX_SCANNED_ENTRIES and not os.path.islink(path):
                with os.scandir(path) as entries:
                    first = itertools.islice(entries, _MAX_ENTRIES_PER_DIRECTORY)
                    new = {entry.path for entry in first if not entry.name.startswith(".")} - seen
                pending.extend(sorted(new))
                seen |= new
    return frozenset(keys)
