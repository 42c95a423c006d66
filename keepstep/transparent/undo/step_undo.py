"""`StepUndo`: undoes changes of the step that a recovery repeats, and puts back what the repetition leaves out.

A script may guard a write with a flag or a clock that the recovery does not rewind. So nothing counts as replaced
until the repeated step has touched the same file.
"""

from __future__ import annotations

import atexit
import contextlib
import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from keepstep.checkpoint.undo_log import HEAD_BYTES, WRITES, JobPlace, LoggedEffect
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.transparent.undo import coverage
from keepstep.transparent.undo.file_undo import FileUndo, UndoResult, UndoScope
from keepstep.transparent.undo.past_changes import PastChange, RankChanges
from keepstep.transparent.undo.resume import describe
from keepstep.transparent.undo.set_aside import StepSetAside, move_back
from keepstep.transparent.undo.spool import MAX_COPY_BYTES
from keepstep.transparent.undo.together import stamp_of
from keepstep.transparent.undo.tracker import tracker

MAX_REMEMBERED_BYTES = 16 << 20  # of one file


@dataclass(slots=True)
class _CutRows:
    """A rank's rows in one file, which lay between `start` and `end`."""

    start: int
    end: int = 0
    data: bytes = b""


class StepUndo:
    """One rank's part in one recovery, which returns to `step` committed steps. Use it on the training thread.

    Attributes:
        problems: Why the files may differ from an undisturbed run's.
    """

    def __init__(self, place: JobPlace, step: int, name: str) -> None:
        self.step = step
        self.problems: list[str] = []
        folder = os.path.dirname(os.environ.get("KEEPSTEP_SOCKET") or tracker.spool.folder)
        self._aside = StepSetAside(place, name, folder, tracker.spool)
        self._result = UndoResult()
        # Another rank may cut a file, but only this one can put its rows back before it writes the next ones.
        self._cut_rows: dict[str, _CutRows] = {}
        self._held_rows: dict[str, bytes] = {}  # by path
        self._stamps: dict[str, list[int]] = {}  # of the files that this rank has set aside

    def remember_rows(self, own: Sequence[PastChange]) -> None:
        """Call before any rank undoes these changes. A loader writes its rows again only some steps later."""
        logs = _logs_among(own)
        for change in own:
            if change.path in logs and change.kind in WRITES and not change.batch:
                rows = self._cut_rows.setdefault(change.path, _CutRows(change.start))
                with contextlib.suppress(OSError):
                    end = posix.stat(change.path).st_size if change.is_open_ended else change.end
                    start = max(change.start, rows.end)
                    if start < end and len(rows.data) + end - start <= MAX_REMEMBERED_BYTES:
                        rows.data += _read(change.path, start, end)
                        rows.end = end

    def confirm_cuts(self) -> None:
        """Once all ranks have undone their changes, forget the rows that are still in their files."""
        for path, rows in list(self._cut_rows.items()):
            head = rows.data[:HEAD_BYTES]
            with contextlib.suppress(OSError):
                if _read(path, rows.start, rows.start + len(head)) == head:
                    del self._cut_rows[path]

    def carry_out(self, changes: RankChanges, scope: UndoScope) -> UndoResult:
        """Change the files, and log that for a later resume."""
        undo = FileUndo(changes, self._aside, scope)
        result = self._result = undo.result
        try:
            undo.run()
        except Exception as error:  # the files may stay wrong; the job must still recover
            self.problems.append(f"the interrupted step's files are not all put back: {error!r}")
        self.problems += [
            f"the interrupted step's changes of {path} may happen twice: {reason}"
            for path, reason in result.left.items()
        ]
        for path, ranges in result.cuts.items():
            tracker.add(
                self.step, LoggedEffect.CUT, path, identity=[offset for part in ranges for offset in part]
            )
        self._stamps = {path: stamp_of(path) for path in result.kept.keys() - _logs_among(changes.changes)}
        return result

    def void(self, changes: Iterable[PastChange]) -> None:
        """Keep a later undo from taking these changes for ones that are still in the files."""
        if times_ns := [change.time_ns for change in changes]:
            tracker.add(self.step, LoggedEffect.VOID, identity=times_ns)

    def hold_back_writes(self) -> None:
        """Keep the rows of the interrupted iteration's rest out of the files, until `stop_holding_back`."""
        tracker.divert = self._hold_back
        atexit.register(self._write_held_rows)  # they may say why the script has ended

    def stop_holding_back(self) -> None:
        if tracker.divert == self._hold_back:
            tracker.end_step()
            tracker.divert = None
            tracker.follow_ends(self._held_rows)

    def _write_held_rows(self) -> None:
        self.stop_holding_back()
        for path, rows in self._held_rows.items():
            with contextlib.suppress(OSError), open(path, "ab") as file:
                file.write(rows)

    def _hold_back(self, descriptor: int, data: bytes) -> None:
        path = coverage.path_of(descriptor)
        self._held_rows[path] = self._held_rows.get(path, b"") + data

    def lines(self) -> list[str]:
        """Return what the log should say about the undo."""
        return describe(UndoResult(self._result.kept, self._result.tails), self._aside, self.step)

    def finish(self, fetch_changes: Callable[[], Iterable[PastChange]]) -> list[str]:
        """Once the step has run again, put back what its changes have not replaced. Returns those paths."""
        atexit.unregister(self._write_held_rows)
        repeated = fetch_changes() if self._stamps or self._cut_rows or self._held_rows else ()
        touched = {
            folder for change in repeated for path in change.paths for folder in coverage.lineage(path)
        }
        returned = []
        for path, stamp in sorted(self._stamps.items()):
            kept_at = self._result.kept[path]
            is_replaced = (
                path in touched or stamp_of(path) != stamp or (not stamp and coverage.is_temporary(path))
            )
            with contextlib.suppress(OSError):  # the log has said where it is
                if not is_replaced:
                    with tracker.replacing(self.step, path):
                        move_back(kept_at, path)
                    returned.append(path)
                elif paths.is_directory(kept_at) or os.path.getsize(kept_at) > MAX_COPY_BYTES:
                    paths.remove_tree(kept_at)  # each failure would leave a save behind
        for path in sorted({*self._cut_rows, *self._held_rows} - touched):
            with contextlib.suppress(OSError), open(path, "ab") as file:
                file.write(self._cut_rows.get(path, _CutRows(0)).data + self._held_rows.get(path, b""))
                returned.append(path)
        return returned


def _logs_among(changes: Sequence[PastChange]) -> set[str]:
    """Return the files to which the changes have only added rows."""
    others = (change for change in changes if change.kind not in (*WRITES, LoggedEffect.ENSURE))
    written = {change.path for change in changes if change.kind in WRITES}
    return written.difference(path for change in others for path in change.paths)


def _read(path: str, start: int, end: int) -> bytes:
    with files.open(path, "rb", buffering=0) as file:
        return os.pread(file.fileno(), end - start, start)
