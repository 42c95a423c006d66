"""`TrackedFiles`: follows files through logged changes, to find where each has been before. Touches no file."""

from __future__ import annotations

import dataclasses
import os
import stat
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from keepstep.checkpoint.undo_log import WRITES, FileIdentity, LoggedEffect
from keepstep.transparent.sandbox import paths
from keepstep.transparent.undo.coverage import lineage
from keepstep.transparent.undo.past_changes import PastChange


@dataclass(slots=True, eq=False)
class TrackedFile:
    """A file or directory that the changes have touched.

    Attributes:
        origin: Its path before them, or None if it is newer.
        step: When it got its name.
        may_exist: Whether the script would create it again without an error, and others may use it too.
        rename: The last change that gave it another name, unless that was the name of a directory above it.
        updates: Where native code has opened it, if no version could be kept.
    """

    origin: str | None
    step: int = 0
    may_exist: bool = False
    rename: PastChange | None = None
    writes: list[PastChange] = field(default_factory=list)
    rows: list[PastChange] = field(default_factory=list)
    updates: list[PastChange] = field(default_factory=list)


class DestroyedFile(NamedTuple):
    """A file from before the changes, and the change that has removed or overwritten it."""

    file: TrackedFile
    change: PastChange

    @property
    def identity(self) -> FileIdentity:
        return FileIdentity(*self.change.identity)


class TrackedFiles:
    """The result of all changes.

    Attributes:
        by_path: The files by their last name.
        destroyed: By their origin.
        postponed: The paths at which an earlier resume has left a file in place.
    """

    def __init__(self, changes: Iterable[PastChange]) -> None:
        self.by_path: dict[str, TrackedFile] = {}
        self.destroyed: dict[str, DestroyedFile] = {}
        self.postponed: set[str] = set()
        self._directories: set[str] = set()  # all that have had a tracked file below them
        self._vacated: set[str] = set()  # the origins of the files that have been renamed
        for change in sorted(changes, key=lambda change: tuple(change.order)):
            self._apply(change)

    def is_in_new_directory(self, path: str) -> bool:
        """Whether a file goes with the directory above it. One that has replaced an older directory stays."""
        above = self._tracked_above(path)
        return above is not None and self.by_path[above].origin is None and not self.was_directory(above)

    def was_directory(self, path: str) -> bool:
        return path in self.destroyed and stat.S_ISDIR(self.destroyed[path].identity.mode)

    def _apply(self, change: PastChange) -> None:
        path = change.path
        match change.kind:
            case kind if kind in WRITES:
                self._track(path).writes.append(dataclasses.replace(change))
            case LoggedEffect.ROWS:
                self._track(path).rows.append(change)
            case LoggedEffect.UPDATE if not change.version and change.contents is None:
                self._track(path).updates.append(change)
            case LoggedEffect.CUT if path in self.by_path:
                _shift(self.by_path[path].writes, change.identity)
            case LoggedEffect.POSTPONED:
                self.postponed.add(path)
                self._place(path, TrackedFile(None, change.step))
            case LoggedEffect.CREATE | LoggedEffect.ENSURE:
                earlier = self.by_path.get(path)
                # Several ranks may log one creation, and another rank's first write may seem to precede it.
                if earlier is None or earlier.origin == path:
                    writes = earlier.writes if earlier else []
                    self._place(
                        path,
                        TrackedFile(None, change.step, change.kind is LoggedEffect.ENSURE, writes=writes),
                    )
            case LoggedEffect.RENAME:
                self._rename(change)
            case LoggedEffect.REMOVE | LoggedEffect.REWRITE | LoggedEffect.UPDATE:
                self._destroy(change)

    def _rename(self, change: PastChange) -> None:
        # A rank that was killed between its entry and the call has left the file, so that it is renamed again.
        renamed = self.by_path.get(change.target)
        is_repeated = (
            renamed is not None and renamed.rename is not None and renamed.rename.path == change.path
        )
        if is_repeated and change.path not in self.by_path:
            return
        moved = self._take(change.path)
        moved[""].rename = change
        moved[""].step = change.step
        for suffix, file in moved.items():
            self._vacated.add(file.origin or "")
            self._place(change.target + suffix, file)

    def _destroy(self, change: PastChange) -> None:
        earlier = self.by_path.get(change.path)
        if earlier is not None and earlier.rename is not None and earlier.rename.path not in self.by_path:
            # If this is still the file that the rename was to replace, that rename has not happened either.
            replaced = self.destroyed.get(change.path)
            if (
                replaced is not None
                and replaced.change.identity
                and replaced.change.identity == change.identity
            ):
                self._place(earlier.rename.path, self.by_path.pop(change.path))
                return
        removed = self._take(change.path)
        for suffix, file in removed.items():
            if file.origin is not None:
                # A log of release 0.7.0 has one entry for a whole tree.
                own = dataclasses.replace(change, identity=(), version="") if suffix else change
                self.destroyed.setdefault(file.origin, DestroyedFile(file, own))
        if change.kind is not LoggedEffect.REMOVE:
            step = removed[""].step if removed[""].origin is None else change.step
            self._place(change.path, TrackedFile(None, step))

    def _track(self, path: str) -> TrackedFile:
        if (file := self.by_path.get(path)) is None:
            origin: str | None = path
            if (above := self._tracked_above(path)) is not None:
                folder = self.by_path[above].origin
                origin = folder and folder + path.removeprefix(above)
            # The old file of this name is elsewhere, so a writer that the log does not know has made this one.
            file = TrackedFile(None if origin in self._vacated else origin)
            self._place(path, file)
        return file

    def _tracked_above(self, path: str) -> str | None:
        return next((folder for folder in lineage(os.path.dirname(path)) if folder in self.by_path), None)

    def _place(self, path: str, file: TrackedFile) -> None:
        self.by_path[path] = file
        self._directories.update(lineage(os.path.dirname(path)))

    def _take(self, path: str) -> dict[str, TrackedFile]:
        """Stop tracking a file and all below it. Returns them by what follows `path` in their names."""
        taken = {"": self._track(path)}
        self.by_path.pop(path, None)
        if path in self._directories:
            below = [name for name in self.by_path if paths.within(name, path)]
            taken.update({name.removeprefix(path): self.by_path.pop(name) for name in below})
        return taken


def _shift(writes: list[PastChange], offsets: Iterable[int]) -> None:
    """Move the writes as a cut has moved their bytes. `offsets` has the start and the end of each part that it took."""
    bounds = iter(offsets)
    parts = list(zip(bounds, bounds, strict=True))

    def moved(offset: int) -> int:
        return offset - sum(min(end, offset) - start for start, end in parts if start < offset)

    for write in writes:
        write.start, write.end = moved(write.start), moved(write.end)
        write.size_bytes = min(write.size_bytes, write.end - write.start)
    writes[:] = [write for write in writes if write.size_bytes or write.is_open_ended]
