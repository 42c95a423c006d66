"""Returns the script's files to their state at a checkpoint, from the changes that followed it. Must not import torch.

`FileUndo` follows each file through the changes, and then acts only on what it finds. So it can be repeated after
a crash at any point. It runs in the sandbox, so it uses only the unpatched file functions. README.md gives the rules.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from keepstep.transparent.journal import storage, undo_log
from keepstep.transparent.journal.logged_changes import WRITES, PastChange, RankChanges
from keepstep.transparent.journal.past import lineage
from keepstep.transparent.journal.postponed import MAX_POSTPONED, PostponedFile
from keepstep.transparent.journal.set_aside import SetAside, newer_file
from keepstep.transparent.journal.undo_log import LoggedEffect
from keepstep.transparent.sandbox import checkpoints, paths
from keepstep.transparent.sandbox.originals import files, posix

_THREADS = 16  # each of 2,000 ranks may have a log, and a request to the storage takes milliseconds
_CLOCK_SLACK_NS = 60 * 10**9  # between a node and a file server
_CHANGED = "something other than the script's training thread has changed it"


@dataclass(slots=True)
class UndoResult:
    """What an undo has done. All paths are the script's.

    Attributes:
        kept: Where each file or its end is now.
        cut: The files among them that have lost their end.
        renamed: The files that have got their old name back.
        left: Why each of these files was left as it is.
        postponed: The files that stay until the script is about to create them again.
    """

    kept: dict[str, str] = field(default_factory=dict)
    cut: list[str] = field(default_factory=list)
    renamed: list[str] = field(default_factory=list)
    left: dict[str, str] = field(default_factory=dict)
    postponed: list[PostponedFile] = field(default_factory=list)


@dataclass(slots=True)
class _TrackedFile:
    """A file or directory that the changes have touched.

    Attributes:
        origin: Its path at the checkpoint, or None if it is newer.
        step: When it got its name.
        created_ns: When the script created it, if that is known.
        may_exist: Whether the script would create this directory again without an error.
        rename: The last change that gave it another name, unless that was the name of a directory above it.
    """

    origin: str | None
    step: int = 0
    created_ns: int = 0
    may_exist: bool = False
    rename: PastChange | None = None
    writes: list[PastChange] = field(default_factory=list)


class _TrackedFiles:
    """Follows files through changes. Touches no file.

    Attributes:
        by_path: The files by their last name.
        destroyed: The paths at the checkpoint of those that were removed or rewritten.
        postponed: The paths at which an earlier resume has left a file in place.
    """

    def __init__(self, changes: Iterable[PastChange]) -> None:
        self.by_path: dict[str, _TrackedFile] = {}
        self.destroyed: set[str] = set()
        self.postponed: set[str] = set()
        self._directories: set[str] = set()  # all that have had a tracked file below them
        for change in sorted(changes, key=_order):
            self._apply(change)

    def _apply(self, change: PastChange) -> None:
        path = change.path
        if change.kind in WRITES:
            self._track(path).writes.append(change)
        elif change.kind is LoggedEffect.POSTPONED:
            self.postponed.add(path)
            self._place(path, _TrackedFile(None, change.step))
        elif change.kind in (LoggedEffect.CREATE, LoggedEffect.ENSURE):
            earlier = self.by_path.get(path)
            if earlier is None or not earlier.created_ns:  # several ranks may log one creation
                may_exist = change.kind is LoggedEffect.ENSURE
                self._place(path, _TrackedFile(None, change.step, change.time_ns, may_exist))
        elif change.kind is LoggedEffect.RENAME:
            moved = self._take(path)
            moved[""].rename = change
            moved[""].step = change.step
            for suffix, file in moved.items():
                self._place(change.target + suffix, file)
        else:
            removed = self._take(path)
            self.destroyed.update(file.origin for file in removed.values() if file.origin is not None)
            if change.kind is LoggedEffect.REWRITE:
                file = removed[""] if removed[""].origin is None else _TrackedFile(None, change.step)
                file.writes.clear()
                self._place(path, file)

    def _track(self, path: str) -> _TrackedFile:
        if (file := self.by_path.get(path)) is None:
            origin: str | None = path
            if (above := self._tracked_above(path)) is not None:
                folder = self.by_path[above].origin
                origin = folder and folder + path.removeprefix(above)
            file = _TrackedFile(origin)
            self._place(path, file)
        return file

    def _tracked_above(self, path: str) -> str | None:
        return next((folder for folder in lineage(os.path.dirname(path)) if folder in self.by_path), None)

    def _place(self, path: str, file: _TrackedFile) -> None:
        self.by_path[path] = file
        self._directories.update(lineage(os.path.dirname(path)))

    def is_in_new_directory(self, path: str) -> bool:
        above = self._tracked_above(path)
        return above is not None and self.by_path[above].origin is None

    def _take(self, path: str) -> dict[str, _TrackedFile]:
        """Stop tracking a file and all below it. Returns them by what follows `path` in their names."""
        taken = {"": self._track(path)}
        self.by_path.pop(path, None)
        if path in self._directories:
            below = [name for name in self.by_path if paths.within(name, path)]
            taken.update({name.removeprefix(path): self.by_path.pop(name) for name in below})
        return taken


def _order(change: PastChange) -> tuple[int, int, int]:
    """Barriers order the steps. Only within a step does the order depend on the nodes' clocks."""
    return change.attempt_ns, change.step, change.time_ns


class FileUndo:
    """One undo of the `found` changes of all ranks, as far as this node sees their files. It fills `result`."""

    def __init__(self, found: RankChanges, aside: SetAside) -> None:
        self._found = found
        self._aside = aside
        self.result = UndoResult()
        tracked = _TrackedFiles(found.changes)
        self._files = tracked.by_path
        self._is_in_new_directory = tracked.is_in_new_directory
        self._destroyed = tracked.destroyed
        self._postponed_before = tracked.postponed

    def run(self) -> None:
        """Change the files. An error leaves that one file as it is."""
        # The new files in a new directory go with it.
        names = [
            path for path, file in self._files.items() if file.origin or not self._is_in_new_directory(path)
        ]
        storage.refresh(names)
        present = {path: self._files[path] for path in names if paths.status(path) is not None}
        renamed = {path: file for path, file in present.items() if file.origin and file.rename}
        # A new file under an old name gives way only to the old file.
        taken = self._destroyed | {file.origin for file in self._files.values() if file.rename}
        created = {
            path: file
            for path, file in present.items()
            if file.origin is None and path not in taken and not _is_older(path, file.created_ns)
        }
        returning = {path: file for path, file in renamed.items() if self._may_return(path, file)}
        written = [
            path
            for path, file in present.items()
            if file.origin and file.writes and (path in returning or path not in renamed)
        ]
        self._for_each(self._cut, written)
        self._spare_shared_directories(created)
        self._postpone(created)
        self._for_each(self._set_aside, list(created))
        self._rename_back(returning)  # last, because a directory takes its contents along

    def _for_each(self, action: Callable[[str], None], names: list[str]) -> None:
        def attempt(path: str) -> None:
            with self._leaving_on_error(path):
                action(path)

        with ThreadPoolExecutor(_THREADS, thread_name_prefix="keepstep-undo") as pool:
            list(pool.map(attempt, names))

    @contextlib.contextmanager
    def _leaving_on_error(self, path: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.result.left[path] = error.strerror or str(error)

    # ---- rows -----------------------------------------------------------------------------------

    def _cut(self, path: str) -> None:
        writes = self._files[path].writes
        found = posix.lstat(path)
        start = min(write.start for write in writes)
        if found.st_size == start or not stat.S_ISREG(found.st_mode):
            return
        if any(write.kind is LoggedEffect.WRITE for write in writes) and len({w.rank for w in writes}) > 1:
            self.result.left[path] = "several ranks write it without appending"
        elif found.st_mtime_ns > self._found.ended_ns or not _has_only_writes(path, found, writes):
            self.result.left[path] = _CHANGED
        else:
            self.result.kept[path] = self._aside.cut(path, start)
            self.result.cut.append(path)

    # ---- names ----------------------------------------------------------------------------------

    def _may_return(self, path: str, file: _TrackedFile) -> bool:
        assert file.rename is not None
        # The script may expect the file that this one has replaced, as when it removes the previous save.
        if path == file.origin or (path in self._destroyed and not file.writes):
            return False
        inode, size_bytes, modified_ns = file.rename.identity
        found = posix.lstat(path)
        # Nodes may disagree about inode numbers.
        is_same = found.st_ino == inode or (found.st_size, found.st_mtime_ns) == (size_bytes, modified_ns)
        if is_same and self._is_unchanged(path):
            return True
        self.result.left[path] = _CHANGED
        return False

    def _rename_back(self, returning: dict[str, _TrackedFile]) -> None:
        """In a series such as `log`, `log.1` and `log.2`, each file makes room for the next."""
        pending = {path: str(file.origin) for path, file in returning.items() if path not in self.result.left}
        while ready := [path for path, origin in pending.items() if origin not in pending]:
            for path in sorted(ready, reverse=True):  # the contents of a directory come first
                origin = pending.pop(path)
                with self._leaving_on_error(path):
                    self._return(path, origin)
        self.result.left.update(dict.fromkeys(pending, "it has swapped names with another file"))

    def _return(self, path: str, origin: str) -> None:
        successor = self._files.get(origin)
        if successor is not None and successor.origin is None and paths.status(origin) is not None:
            self._set_aside(origin)
        if paths.status(origin) is not None:
            self.result.left[path] = f"its old name {origin} is in use"
            return
        paths.make_directories(os.path.dirname(origin))
        posix.rename(path, origin)
        self.result.renamed.append(origin)

    def _spare_shared_directories(self, created: dict[str, _TrackedFile]) -> None:
        """Replace a directory in `created` by the script's files in it, if other programs may use it too.

        A numbered one is taken for a save, which threads and native code also write to.
        """
        pending = list(created)
        for path in pending:
            if not created[path].may_exist or checkpoints.is_numbered(path):
                continue
            with self._leaving_on_error(path):
                entries = [f"{path}/{name}" for name in posix.listdir(path)]
                if others := [entry for entry in entries if entry not in self._files]:
                    self.result.left[path] = f"the script's training thread has not created {min(others)}"
                    del created[path]
                    own = [
                        entry for entry in entries if entry in self._files and not self._files[entry].origin
                    ]
                    created.update({entry: self._files[entry] for entry in own})
                    pending += own

    def _postpone(self, created: dict[str, _TrackedFile]) -> None:
        """Take out of `created` the files that the user should not be without meanwhile."""
        found = self._found
        # The script's older saves are gone, or a file such as `latest` now names a newer one.
        rotated = {os.path.dirname(path) for path in self._destroyed}
        for path, file in sorted(created.items(), key=lambda item: -item[1].step):
            was_postponed = path in self._postponed_before
            is_in_series = checkpoints.is_numbered(path) and (
                was_postponed or os.path.dirname(path) in rotated
            )
            is_result = was_postponed or (
                found.finished_step is not None and file.step >= found.finished_step
            )
            may_wait = (is_in_series or is_result) and not file.writes
            if may_wait and len(self.result.postponed) < MAX_POSTPONED and self._is_unchanged(path):
                self.result.postponed.append(PostponedFile(path, file.step, found.ended_ns, is_in_series))
                del created[path]

    def _is_unchanged(self, path: str) -> bool:
        return newer_file(path, self._found.ended_ns) is None

    def _set_aside(self, path: str) -> None:
        file = self._files[path]
        if any(paths.within(folder, path) for folder in self._aside.place):
            return
        if (changed := newer_file(path, self._found.ended_ns)) is not None:
            self.result.left[path] = _CHANGED if changed == path else f"another program has changed {changed}"
        elif _has_foreign_end(posix.lstat(path), file.writes):
            self.result.left[path] = _CHANGED
        else:
            self.result.kept[path] = self._aside.move(path)


def _is_older(path: str, created_ns: int) -> bool:
    """Whether a file precedes the one that the script has created, as on another node or in another directory."""
    found = paths.status(path)
    return found is not None and found.st_ctime_ns < created_ns - _CLOCK_SLACK_NS


def _has_foreign_end(found: os.stat_result, writes: list[PastChange]) -> bool:
    """Whether a file goes on after the logged writes, other than by those that a crash has kept from the log."""
    if not writes or found.st_size <= max(write.end for write in writes):
        return False
    return all(found.st_mtime_ns > write.missing_until_ns for write in writes)


def _has_only_writes(path: str, found: os.stat_result, writes: list[PastChange]) -> bool:
    """Whether a file holds these writes and nothing else, from the first of them to its end. Raises OSError."""
    start = min(write.start for write in writes)
    holes_bytes = max(write.end for write in writes) - start - sum(write.size_bytes for write in writes)
    # A single worker's log can lack only its end.
    has_several_logs = len({write.worker for write in writes}) > 1
    missing_bytes = sum(write.missing_bytes for write in writes) if has_several_logs else 0
    if found.st_size < start or holes_bytes > missing_bytes or _has_foreign_end(found, writes):
        return False
    # An edit of the earlier rows would have moved these, and another node may have another file of this name.
    heads = [tuple(write.head) for write in writes if write.start == start]
    with files.open(path, "rb", buffering=0) as file:
        return any(
            not head or undo_log.head_of(os.pread(file.fileno(), head[0], start)) == head for head in heads
        )
