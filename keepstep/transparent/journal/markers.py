"""`MarkerFiles`: the files with which a script tells its successor that something was done or attempted.

A replay hides what the lost rank has written. If it hid a marker, the replacement would attempt again whatever killed
that rank. So markers stay visible. But the code that a replacement skips because of one may also have changed the
training state, so a marker that the script may have found is reported.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Callable

from keepstep.transparent.journal.operations import NEED_PATH, Effect, FileOperation
from keepstep.transparent.sandbox import checkpoints, paths
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.undo import callers
from keepstep.transparent.undo.coverage import lineage

# These look at a file that the script is about to write, but do the same whether or not it exists.
_INDIFFERENT_FUNCTIONS = (
    "shutil.copy",
    "shutil.copy2",
    "shutil.copyfile",
    "posixpath.realpath",
    "pathlib.resolve",
)


class MarkerFiles:
    """The markers of one repeated segment.

    Args:
        operations: The lost rank's successful operations.
        inherited: The marker files of the workers that this rank has lost earlier in the segment.
        on_found: Gets the path of each marker because of which the script may have skipped code.
        was_struck: That of `RecentChanges`. Only empty files are markers then.

    Attributes:
        unrepeated: The lost rank's markers and their new directories, until the replacement repeats an operation on them.
        unwritten: All marker files, until the replacement writes them too or they are reported.
    """

    def __init__(
        self,
        operations: list[FileOperation],
        inherited: set[str],
        on_found: Callable[[str], None],
        *,
        was_struck: bool,
    ) -> None:
        self.unrepeated = _find_markers(operations, was_struck=was_struck)
        self.unwritten = inherited | {path for path in self.unrepeated if not paths.is_directory(path)}
        self._on_found = on_found

    def note_lookup(self, path: str) -> None:
        """Report a marker that the script finds at a point where the lost rank had not written it yet."""
        if path in self.unwritten and not callers.is_called_by(*_INDIFFERENT_FUNCTIONS):
            self.unwritten.remove(path)
            self._on_found(path)

    def note_write(self, path: str) -> None:
        """Note that the script writes a file without seeing what the lost rank has put there."""
        self.unwritten.discard(path)

    def note_metadata_change(self, path: str) -> None:
        """Count `Path.touch` as a write. It only sets the times of a file that exists."""
        if path in self.unwritten and callers.is_called_by("pathlib.touch"):
            self.note_write(path)

    def note_repetition(self, operation: FileOperation) -> None:
        self.unrepeated.discard(operation.path)

    def report_unwritten(self, was_temporary: Callable[[str], bool]) -> None:
        """Report the markers that are left. The script may have found them in a listing, or through native code."""
        for path in sorted(self.unwritten):
            if not any(map(was_temporary, lineage(path))):
                self._on_found(path)


def may_be_signal(operation: FileOperation) -> bool:
    """Whether an operation makes an empty directory, or removes or renames a short file that is no checkpoint."""
    if operation.effect is Effect.MKDIR:
        with contextlib.suppress(OSError):
            return not posix.listdir(operation.path)
    before = operation.before[operation.path]
    if (
        operation.effect not in (Effect.REMOVE, Effect.RENAME)
        or before is None
        or not stat.S_ISREG(before.mode)
    ):
        return False
    return before.size_bytes <= checkpoints.MAX_MARKER_BYTES and not operation.path.endswith(
        checkpoints.SUFFIXES
    )


def _find_markers(operations: list[FileOperation], *, was_struck: bool) -> set[str]:
    """Return each new empty file, and a short one that was written last. Checkpoints and tables are no markers."""
    changes = [operation for operation in operations if operation.effect is not Effect.LOG]
    moved = {
        path for change in changes if change.effect in NEED_PATH for path in (change.path, change.victim)
    }
    # The rank may have died just after it had emptied one of these.
    moved |= {change.path for change in changes if change.effect is Effect.WRITE and not change.creates_file}
    found = set()
    for change in changes:
        path = change.path
        is_new = change.effect is Effect.WRITE and change.creates_file
        if not (is_new or change.effect is Effect.APPEND) or not moved.isdisjoint(lineage(path)):
            continue
        if checkpoints.may_be_marker(path, is_last=path == changes[-1].path and not was_struck):
            found.add(path)
    # A new directory that holds only markers is one too.
    folders = {os.path.dirname(path) for path in found}
    folders -= {os.path.dirname(change.path) for change in changes if change.path not in found}
    folders &= {change.path for change in changes if change.effect is Effect.MKDIR}
    return found | folders
