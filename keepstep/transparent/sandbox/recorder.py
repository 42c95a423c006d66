"""Builds a rank's `History` from what the `SetupRecorder` sees, from the import of torch to its first commit point."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import itertools
import os
import stat
import sys
from collections.abc import Iterable, Iterator

from keepstep.patching.patches import Patches
from keepstep.transparent.sandbox import file_clock, kernel, native, paths
from keepstep.transparent.sandbox.history import (
    ANY_FILE,
    History,
    host_identity,
    name_key,
    path_key,
)
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.sandbox.places import is_shared_with_job
from keepstep.worker.process.inputs.setup_recorder import SetupListener, setup_recorder

MAX_SCANNED_ENTRIES = 2000
MAX_LOOKUPS_PER_DIRECTORY = 200  # of files that exist, and of those that do not
MAX_CREATED = 500
_MAX_ENTRIES_PER_DIRECTORY = 200


class HistoryBuilder(SetupListener):
    """Notes which files the setup looks for, and which directories it creates."""

    def __init__(self) -> None:
        started_ns = file_clock.start_time_ns()
        self._directory = os.getcwd()
        self._history = History(started_ns, None, _scan(started_ns), (), host_identity())
        self._history.publish()
        self._directories: dict[str, None] = {}
        self._created: dict[str, None] = {}
        self._found: dict[str, bool] = {}  # by absolute path
        self._written: set[str] = set()  # those of them that the setup has written since
        self._counts: collections.Counter[tuple[str, bool]] = collections.Counter()
        self._patches = Patches()
        recorder = setup_recorder()
        recorder.attach(self)
        recorder.watch_os_functions(self._patches)
        native.install(recorder.call_native, self._patches)

    def stop(self) -> None:
        super().stop()
        self._patches.remove()

    def looked_up(self, path: str, *, found: bool) -> None:
        if path in self._written:
            return
        if path in self._found:
            self._found[path] |= found  # another rank has created it
            return
        group = (os.path.dirname(path), found)
        self._counts[group] += 1
        if self._counts[group] <= MAX_LOOKUPS_PER_DIRECTORY:
            self._found[path] = found

    def created(self, path: str) -> None:
        if len(self._created) < MAX_CREATED:
            self._created[path] = None
        if path in self._found:
            self._written.add(path)

    def made_directory(self, path: str) -> None:
        self._directories[path] = None
        self.created(path)

    def finish(self) -> History:
        """Stop recording, and return the complete history. Later calls return the same."""
        if self._history.first_commit_ns is not None:
            return self._history
        self.stop()
        lookups = dict(self._found)
        crowded = {group for group, count in self._counts.items() if count > MAX_LOOKUPS_PER_DIRECTORY}
        for folder, found in crowded:
            if not found and (folder, True) not in crowded:
                lookups[os.path.join(folder, ANY_FILE)] = False
        keys = {name_key(path, self._directory): found for path, found in lookups.items()}
        self._history = dataclasses.replace(
            self._history,
            first_commit_ns=file_clock.dividing_time_ns(self._directories),
            directories=tuple(filter(os.path.isdir, self._directories)),
            written=tuple(_open_for_writing()),
            found=frozenset(key for key, found in keys.items() if found),
            missed=frozenset(key for key, found in keys.items() if not found),
            created=find_created(self._history.started_ns, self._directory, self._created),
            start_directory=self._directory,
        )
        self._history.publish()
        self._found, self._written, self._counts = {}, set(), collections.Counter()
        return self._history


def _open_for_writing() -> Iterator[str]:
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # closed meanwhile
            link = f"/proc/self/fd/{descriptor}"
            if os.lstat(link).st_mode & stat.S_IWUSR and os.path.isfile(path := os.readlink(link)):
                yield path


def _named_paths() -> list[str]:
    """Return the existing paths on the command line."""
    words = [word.rpartition("=")[2] for word in sys.argv[1:]]
    return [os.path.realpath(word) for word in words if os.path.exists(word)]


def find_created(started_ns: int, directory: str, written: Iterable[str] = ()) -> tuple[str, ...]:
    """Return `History.created`: the `written` paths that exist, and what a search finds to be new.

    Native code and programs create files unseen. The search covers `directory` and the paths on the command line.
    """

    def is_new(path: str) -> bool:
        found = paths.status(path)
        if found is None or found.st_ctime_ns < started_ns or is_shared_with_job(path):
            return False
        return (kernel.birth_time_ns(path) or found.st_mtime_ns) >= started_ns

    own = [
        path for path in map(paths.canonical, written) if paths.status(path) and not is_shared_with_job(path)
    ]
    named = _named_paths()
    created = dict.fromkeys([*own, *filter(is_new, named)])
    pending = collections.deque(filter(paths.is_directory, dict.fromkeys([*own, *named, directory])))
    seen = {
        *pending,
        os.path.abspath(os.environ.get("KEEPSTEP_RUN_DIR") or directory),
    }  # its storage may hang
    while pending:
        folder = pending.popleft()
        has_room = len(seen) < MAX_SCANNED_ENTRIES and len(created) < MAX_CREATED
        entries = []
        if has_room:
            with contextlib.suppress(OSError), posix.scandir(folder) as listing:
                entries = list(itertools.islice(listing, _MAX_ENTRIES_PER_DIRECTORY))
        is_crowded = not has_room or len(entries) == _MAX_ENTRIES_PER_DIRECTORY
        if is_crowded and folder in created and is_new(folder):
            created[f"{folder}/{ANY_FILE}"] = None
            continue
        has_changed = bool(entries) and (found := paths.status(folder)) and found.st_mtime_ns >= started_ns
        for entry in entries:
            if entry.path in seen or entry.name == "__pycache__":
                continue
            seen.add(entry.path)
            if has_changed and is_new(entry.path):
                created[entry.path] = None
            if entry.is_dir(follow_symlinks=False) and (entry.path in created or entry.name[0] != "."):
                pending.append(entry.path)
    return tuple(created)


def _scan(started_ns: int) -> frozenset[int]:
    """Return the keys of the first files, breadth first, under the paths on the command line and `.`."""
    pending = collections.deque([*_named_paths(), os.path.realpath(".")])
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
