"""The files as they were before the operations that a replacement has not repeated yet."""

from __future__ import annotations

import bisect
import collections
import contextlib
import os
from collections.abc import Sequence
from typing import NamedTuple

from keepstep.transparent.journal.operations import APPENDS, Effect, FileOperation, FileState
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.undo.coverage import lineage


class Fate(NamedTuple):
    """What the pending operations have done to a file.

    Attributes:
        state: The file before them, or None if it did not exist.
        path: Its name after them, or when it was destroyed.
        destroyer: The operation that removed or replaced it, or that created it.
        changed: Whether they have changed its contents in place.
        affected: Whether they have done anything to it.
    """

    state: FileState | None
    path: str
    destroyer: FileOperation | None = None
    changed: bool = False
    affected: bool = False


class PastFiles:
    """Follows a file through the pending operations, to where it is now or to its end. Changes no file."""

    def __init__(self, operations: Sequence[FileOperation]) -> None:
        self._operations = operations
        self._positions = {operation: position for position, operation in enumerate(operations)}
        self._pending: dict[str, list[int]] = collections.defaultdict(list)  # by the paths in `before`
        for position, operation in enumerate(operations):
            for path in operation.before:
                self._pending[path].append(position)
        self._names = list(dict.fromkeys(map(os.path.basename, self._pending)))

    def __bool__(self) -> bool:
        return bool(self._positions)

    def has_named(self, path: str) -> bool:
        """Whether any operation, pending or not, involves `path` or an entry of that directory."""
        return path in self._pending

    def advance(self, operation: FileOperation) -> None:
        """Let the effect of `operation` be seen."""
        if (position := self._positions.pop(operation, None)) is not None:
            for path in operation.before:
                self._pending[path].remove(position)

    def fate(self, path: str, *, after: FileOperation | None = None) -> Fate:
        """Return the fate of the file at a canonical path, now or right `after` a pending operation."""
        position = -1 if after is None else self._positions[after]
        state, known, changed, affected = None, False, False, False
        while (following := self._next(path, position)) is not None:
            position, operation = following, self._operations[following]
            if not known and path in operation.before:
                state, known = operation.before[path], True
            if operation.effect is Effect.RENAME and paths.within(path, operation.path):
                path, affected = operation.target + path[len(operation.path) :], True
            elif paths.within(path, operation.victim):
                if operation.effect not in APPENDS and operation.effect is not Effect.UPDATE:
                    return Fate(state, path, operation, changed, True)
                changed = affected = True
        return Fate(state if known else FileState.of(path), path, None, changed, affected)

    def _next(self, path: str, position: int) -> int | None:
        """Return the first pending operation after `position` that names `path`, or changes a parent's name."""
        found = []
        for name in lineage(path):
            positions = self._pending.get(name, [])
            for later in positions[bisect.bisect_right(positions, position) :]:
                operation = self._operations[later]
                if name in (path, operation.path, operation.victim):
                    found.append(later)
                    break
        return min(found, default=None)

    def names(self, folder: str) -> list[str] | None:
        """List a directory. Returns None if the real listing is right."""
        fate = self.fate(folder)
        if not fate.affected and not self._pending.get(folder):
            return None
        real: list[str] = []
        if fate.destroyer is None:
            with contextlib.suppress(FileNotFoundError):  # another rank has moved it
                real = posix.listdir(fate.path)
        involved = set(self._names)
        return [
            name
            for name in dict.fromkeys(real + self._names)
            if name and (name not in involved or self.fate(os.path.join(folder, name)).state is not None)
        ]
