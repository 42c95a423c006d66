"""Decides which of the job's files the warm-up does not see, from their timestamps and without scanning.

Hidden means absent from listings and existence checks. A script that opens a hidden file without asking gets it,
unless the rank's own setup looked for that name in vain.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import os
import re
import stat
from collections.abc import Callable

from keepstep.inputs.cache_paths import is_cache
from keepstep.transparent.sandbox import checkpoints, kernel, paths
from keepstep.transparent.sandbox.history import ANY_FILE, History, name_key, path_key
from keepstep.transparent.sandbox.originals import posix
from keepstep.worker.process.inputs.setup_inputs import is_in_secrets, recorded_name

# Larger files from before the first commit point count as prepared data.
SMALL_BYTES = 1 << 20
MAX_PINNED_BYTES = 1 << 30
_MAX_SURVEYED_ENTRIES = 200
_CODE = re.compile(r"/site-packages(/|$)|\.(py|so)$")


class Hiding:
    """The rules, and what the warm-up has uncovered so far. Paths are canonical and name real files.

    Args:
        history: The start of the job.
        is_exempt: Tells the paths that are shared with the job.
        scratch: A directory for copies of checkpoints.
    """

    def __init__(self, history: History, is_exempt: Callable[[str], bool], scratch: str) -> None:
        self.history = history
        self.is_own_history = False  # otherwise that of another rank stands in
        self.rank: int | None = None
        self.enabled = True
        self._is_exempt = is_exempt
        self._scratch = scratch
        self.start_directory = posix.getcwd()
        self._uncovered: set[str] = set()
        self._claimed: set[str] = set()  # directories that the warm-up believes it has created
        self._denied: set[str] = set()  # directories that it was told are absent
        self._found_by_setup: dict[str, bool] = {}  # for the unchanged files that it has looked up
        self._used: set[str] = set()  # directories whose contents it has come to know
        self._has_data: dict[str, bool] = {}  # the results of `_holds_prepared_data`
        self._pinned: dict[str, str] = {}
        #: The files that the warm-up has read, although the job has changed them since its first commit point.
        self.changed_inputs: dict[str, None] = {}

    def was_found(self, name: str, path: str, found: os.stat_result) -> bool | None:
        """Return whether the rank's setup found a file that has changed since, or None if it did not look.

        Args:
            name: The absolute path as the script spells it, which may lead to `path` through links.
        """
        history = self.history
        if not self.enabled or history.first_commit_ns is None:
            return None
        if not stat.S_ISREG(found.st_mode) or self._is_exempt(path):
            return None
        key = name_key(name, self.start_directory)
        if found.st_ctime_ns < history.first_commit_ns:
            if key in history.found or key in history.missed:
                self._found_by_setup[path] = key in history.found
            return None
        if key in history.found:
            self.uncover(path)
            return True
        names = (name, os.path.join(os.path.dirname(name), ANY_FILE))
        return False if any(name_key(one, self.start_directory) in history.missed for one in names) else None

    def born_ns(self, path: str, found: os.stat_result) -> int | None:
        """Return when the job created the file, or None if it is older than the job or is never hidden."""
        started_ns = self.history.started_ns
        if found.st_ctime_ns < started_ns or self._is_never_hidden(path):
            return None
        born_ns = kernel.birth_time_ns(path) or _oldest_change_ns(path)
        if born_ns < started_ns or path_key(path) in self.history.preceding:
            return None
        if self.history.was_staged(born_ns, found.st_mtime_ns):
            return None
        return None if self._is_exempt(path) or paths.within(self.start_directory, path) else born_ns

    def _is_never_hidden(self, path: str) -> bool:
        name = recorded_name(path, self.start_directory)
        return is_cache(name) or _CODE.search(f"/{name}") is not None

    def hides(self, path: str, found: os.stat_result, *, listed: bool = False) -> bool:
        """Whether an existence check, or with `listed` a listing, misses the file."""
        if (
            self.enabled
            and path not in self._uncovered
            and (born_ns := self.born_ns(path, found)) is not None
        ):
            if (commit_ns := self.history.first_commit_ns) is None:
                return self.rank is None  # a script that does not know its rank waits for no other
            if born_ns >= commit_ns:
                return True
            if stat.S_ISDIR(found.st_mode):
                return self._hides_directory(path, listed=listed)
            if found.st_mtime_ns >= commit_ns or self._is_yet_to_be_written(path, commit_ns):
                return True
            if not listed:
                self.use(path)
        return self._is_torn(path, found, pin=not listed)

    def _hides_directory(self, folder: str, *, listed: bool) -> bool:
        """Decide for a directory that the job's setup has created."""
        if listed:
            return self._is_output(folder, or_small=self._seems_new(os.path.dirname(folder)))
        # Another rank than 0 may wait for the directory, unless its own setup has gone on without finding it.
        was_missed = self.is_own_history and name_key(folder, self.start_directory) in self.history.missed
        if (self.rank and not was_missed) or not self._is_output(folder, or_small=True):
            return False
        self._denied.add(folder)
        return True

    def _seems_new(self, folder: str) -> bool:
        """Whether rank 0's warm-up has created a directory after it has missed that or one of its parents."""
        if self.rank or folder not in self._claimed:
            return False
        return folder in self._denied or self._seems_new(os.path.dirname(folder))

    def _is_yet_to_be_written(self, path: str, commit_ns: int) -> bool:
        """Whether a file of the job's setup is absent, because rank 0's warm-up has only just created its directory."""
        folder = os.path.dirname(path)
        if self.rank or folder not in self._claimed:
            return False
        # What the rank's setup has found there came from another rank, and no warm-up writes it.
        was_found = self._found_by_setup.get(path)
        if was_found or name_key(path, self.start_directory) in self.history.found:
            return False
        if was_found is None and not self._seems_new(folder):
            return False
        # Prepared data may take hours to make again, and a small file next to it often marks it as complete.
        if folder not in self._has_data:
            self._has_data[folder] = _holds_prepared_data(folder, commit_ns)
        return not self._has_data[folder]

    def looks_empty(self, folder: str) -> bool:
        """Whether to also hide the small files from before the first commit point, in a listing.

        That is for an output directory which was empty or absent when the job started.
        """
        if not self.enabled or folder in self._used or self.history.first_commit_ns is None:
            return False
        for path, found in _first_entries(folder):
            if self.born_ns(path, found) is None:
                return False
        return self._is_output(folder, or_small=folder in self._claimed and not self.rank)

    def _is_output(self, folder: str, *, or_small: bool) -> bool:
        """Whether a directory has changed since the first commit point, or is cheap for rank 0 to fill again."""
        assert self.history.first_commit_ns is not None
        pending, entries, size_bytes = collections.deque([folder]), 0, 0
        while pending:
            for path, found in _first_entries(pending.popleft()):
                if found.st_mtime_ns >= self.history.first_commit_ns and not self._is_never_hidden(path):
                    return True
                if (entries := entries + 1) >= _MAX_SURVEYED_ENTRIES:
                    return False
                if stat.S_ISDIR(found.st_mode):
                    pending.append(path)
                else:
                    size_bytes += found.st_size
        return or_small and size_bytes <= SMALL_BYTES

    def claim(self, folder: str, found: os.stat_result) -> bool:
        """Whether creating this directory should succeed although it exists. It does once."""
        if folder in self._claimed or self.born_ns(folder, found) is None:
            return False
        self._claimed.add(folder)
        self.uncover(folder)
        return True

    def use(self, path: str) -> None:
        """Note that the warm-up reads or writes `path`, so that it stays visible."""
        self._used.add(os.path.dirname(path))
        self.uncover(os.path.dirname(path))

    def uncover(self, path: str) -> None:
        """Keep a file and the directories that lead to it visible."""
        while path not in self._uncovered:
            self._uncovered.add(path)
            path = os.path.dirname(path)

    def for_reading(self, path: str) -> str | None:
        """Return where to read a file, or None if it is an incomplete checkpoint."""
        if (found := paths.status(path)) is None or found.st_ctime_ns < self.history.started_ns:
            return self.location(path)
        if self._is_torn(path, found, pin=True):
            return None
        if not self._is_exempt(path):
            self.uncover(path)
            if not stat.S_ISDIR(found.st_mode):
                self.use(path)
                if found.st_mtime_ns >= (self.history.first_commit_ns or self.history.started_ns):
                    self.changed_inputs[path] = None
        return self.location(path)

    def location(self, path: str) -> str:
        """Return the copy of a checkpoint that the job may overwrite, or else `path`."""
        return self._pinned.get(path, path)

    def forget_copies(self) -> None:
        """Make later reads see the current checkpoints."""
        self._pinned.clear()

    def _is_torn(self, path: str, found: os.stat_result, *, pin: bool) -> bool:
        """Whether `path` is an incomplete checkpoint. With `pin`, a complete one is copied so that it stays so."""
        changed = found.st_mtime_ns >= (self.history.first_commit_ns or self.history.started_ns)
        if not changed or not stat.S_ISREG(found.st_mode) or path in self._pinned or self._is_exempt(path):
            return False
        try:
            if not checkpoints.is_checkpoint(path):
                return False
            if not checkpoints.is_complete(path):
                return True
            if not pin or found.st_size > MAX_PINNED_BYTES or is_in_secrets(path, self.start_directory):
                return False
            copy = f"{self._scratch}/{os.getpid()}-{found.st_mtime_ns}{path}"
            paths.make_directories(os.path.dirname(copy))
            paths.copy_file(path, copy)
            if not checkpoints.is_complete(copy):
                return True
        except OSError:
            return False
        self._pinned[path] = copy
        return False


def _first_entries(folder: str) -> list[tuple[str, os.stat_result]]:
    with contextlib.suppress(OSError), posix.scandir(folder) as entries:
        first = [entry.path for entry in itertools.islice(entries, _MAX_SURVEYED_ENTRIES)]
        return [(path, found) for path in first if (found := paths.status(path))]
    return []


def _holds_prepared_data(folder: str, commit_ns: int) -> bool:
    """Whether the files under a directory that precede the first commit point are large or many."""
    pending = collections.deque([folder])
    sizes_bytes: list[int] = []
    for _ in range(_MAX_SURVEYED_ENTRIES):
        if not pending:
            break
        for path, found in _first_entries(pending.popleft()):
            if stat.S_ISDIR(found.st_mode):
                pending.append(path)
            elif found.st_mtime_ns < commit_ns:
                sizes_bytes.append(found.st_size)
        if sum(sizes_bytes) > SMALL_BYTES or len(sizes_bytes) >= _MAX_SURVEYED_ENTRIES:
            return True
    return False


def _oldest_change_ns(path: str) -> int:
    """Estimate the time of creation, on a file system that does not record it."""
    if (found := paths.status(path)) is None:
        return 0
    entries = _first_entries(path) if stat.S_ISDIR(found.st_mode) else []
    return min([found.st_mtime_ns, *(entry.st_mtime_ns for _, entry in entries)])
