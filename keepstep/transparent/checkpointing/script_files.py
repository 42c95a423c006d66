"""`ScriptFiles`: a resuming rank's part in returning the script's files to their state at the checkpoint.

All ranks call `undo` on the training thread, at the end of their warm-up and still in the sandbox:

1. Each reads its own undo log, and sends the changes since the checkpoint to rank 0. Once all have, no rank
   has rejected the script, and none would continue from a checkpoint of the script's own.
2. Rank 0 keeps the changes on shared storage, and sends those on a node's own disks to that node's lowest rank.
3. These ranks change the files. All ranks then meet, so that none opens a file before it is in place.

If a rank fails, all start again. The log still has the same changes then, and what was done is not done twice.
"""

from __future__ import annotations

import dataclasses
import io
import json
import os
from collections.abc import Sequence

from keepstep.core.text import counted
from keepstep.core.timeouts import MAX_TIMEOUT_S
from keepstep.transparent.checkpointing.start import StoredRank, runs_ended_ns
from keepstep.transparent.journal import logged_changes, storage
from keepstep.transparent.journal.logged_changes import WRITES, ChangeReader, CheckpointPosition, RankChanges
from keepstep.transparent.journal.postponed import MAX_POSTPONED, PostponedFiles, UndoState
from keepstep.transparent.journal.service import attempt_name, job_place
from keepstep.transparent.journal.set_aside import SetAside
from keepstep.transparent.journal.undo import FileUndo, UndoResult
from keepstep.transparent.journal.undo_log import LoggedEffect
from keepstep.transparent.problems import list_reasons
from keepstep.transparent.sandbox.history import History, host_identity
from keepstep.transparent.session import TransparentSession

# The changes of all ranks pass through one agent and one process.
_MAX_RANK_CHANGES = 100_000
_MAX_JOB_CHANGES = 1_000_000
_MAX_REFRESHED_DIRECTORIES = 64
_MAX_LISTED = 5
_MAX_WARNINGS = 40


class ScriptFiles:
    """The files of one resume. `saved_state` is the `undo` of the checkpoint's record, which earlier releases lack."""

    def __init__(self, session: TransparentSession, stored: StoredRank, saved_state: bytes) -> None:
        header = stored.header
        self._session = session
        self._stored = stored
        self._rank = header.rank
        self._saved = UndoState.decode(saved_state) if saved_state else None
        self._position = CheckpointPosition(
            self._saved.attempt if self._saved else "", header.step, header.saved_ns
        )
        self._attempt = attempt_name(session)
        self._place = job_place(session)
        folder = f"step-{header.step}-{self._attempt}"
        self._aside = SetAside(self._place, f"{folder}/rank-{self._rank}" if self._rank else folder)
        self._lines: list[str] = []
        self._postponed = PostponedFiles((), self._aside, self._lines.append)
        self._rewritten: set[str] = set()  # by this rank
        self._undone_attempts: dict[str, int] = {}

    def undo(self) -> None:
        """Change the files, together with the other ranks. Raises the errors of the generation's store."""
        store, world_size = self._session.store, self._session.world_size
        assert store is not None
        own = self._read()
        self._rewritten = {change.path for change in own.changes if change.kind is LoggedEffect.REWRITE}
        if self._rank == 0:
            work = self._distribute(own)
        else:
            store.set(f"undo/found/{self._rank}", own.encode())
            work = RankChanges.decode(store.get_within(f"undo/work/{self._rank}", MAX_TIMEOUT_S))
            store.delete_key(f"undo/work/{self._rank}")
        undo = FileUndo(work, self._aside)
        try:
            undo.run()
        except Exception as error:  # the files may stay wrong; the job must still resume
            self._lines.append(f"warning: the script's files are not all put back: {error!r}")
        result = undo.result
        self._describe(result)
        self._postpone(result)
        if self._rank == 0:
            moved = (*result.kept.keys() - result.cut, *result.renamed, *self._postponed.files)
            directories = sorted({os.path.dirname(path) for path in moved}, key=len)
            store.set("undo/directories", json.dumps(directories[:_MAX_REFRESHED_DIRECTORIES]))
        store.meet({"undo/done": world_size}, MAX_TIMEOUT_S, discard=True)
        # This node may have cached the old names and sizes in the warm-up.
        written = {change.path for change in own.changes if change.kind in WRITES}
        storage.refresh([*json.loads(store.get("undo/directories")), *written])

    def report(self) -> None:
        """Log what `undo` has done. Call it outside the sandbox, because the console hides a warm-up."""
        while self._lines:
            self._session.log(self._lines.pop(0))

    def state(self) -> bytes:
        """Return the `undo` of the resumed rank's record."""
        return UndoState.of(self._attempt, self._postponed).encode()

    def finish(self) -> None:
        """Record that the changes are undone. Call it once the rank's new log has the postponed files."""
        try:
            logged_changes.mark_undone(self._place.checkpoints, self._undone_attempts)
        except OSError as error:
            self._session.log(
                f"warning: cannot record that the resume has put the script's files back: {error}"
            )

    def restore_longer_file(self, file: io.FileIO, position: int, *, is_only_writer: bool) -> bool:
        """Handle a restored file that `undo` has left longer than its `position`. Returns whether to go on at its end."""
        path = os.readlink(f"/proc/self/fd/{file.fileno()}")
        found = os.fstat(file.fileno())
        pauses = History.decode(self._stored.history).pauses or ()
        was_changed_between_jobs = any(start < found.st_mtime_ns < end for start, end in pauses)
        # The log does not follow a file that the script changes in place.
        is_logged = self._saved is not None and not file.readable() and path not in self._rewritten
        if is_logged or was_changed_between_jobs:
            if "a" not in file.mode:
                self._session.log(
                    f"warning: {path} has grown since the checkpoint, and the script keeps that part"
                )
            return not file.readable()
        if is_only_writer:
            try:
                self._session.log(f"set aside the end of {path} as {self._aside.cut(path, position)}")
            except OSError as error:
                self._session.log(f"warning: the end of {path} cannot be set aside: {error}")
        return False

    def _read(self) -> RankChanges:
        host = host_identity()
        try:
            undone = logged_changes.undone_steps(self._place.checkpoints)
        except OSError as error:
            return RankChanges(host, warnings=[f"the undo log cannot be read ({error})"])
        if (step := undone.get(self._position.attempt, self._position.step)) < self._position.step:
            return RankChanges(host, warnings=[f"an earlier resume has set aside what followed step {step}"])
        share = _MAX_JOB_CHANGES // self._session.world_size
        return ChangeReader(
            self._place,
            self._position,
            self._stored.key,
            rank=self._rank,
            host=host,
            undone=undone,
            runs_ended_ns=runs_ended_ns(self._session.checkpoints.directory),
            limit=min(share, _MAX_RANK_CHANGES) if self._rank else _MAX_RANK_CHANGES,
        ).read()

    def _distribute(self, own: RankChanges) -> RankChanges:
        """Collect the changes of all ranks, and return those that rank 0 undoes."""
        store = self._session.store
        assert store is not None
        found = [own]
        for rank in range(1, self._session.world_size):
            found.append(RankChanges.decode(store.get_within(f"undo/found/{rank}", MAX_TIMEOUT_S)))
            store.delete_key(f"undo/found/{rank}")
        for of_rank in found:
            self._undone_attempts |= of_rank.attempts
        if warnings := list(dict.fromkeys(text for of_rank in found for text in of_rank.warnings)):
            reasons = list_reasons(warnings, _MAX_LISTED)
            self._lines.append(f"warning: the script's files may differ from an undisturbed run's: {reasons}")
        work = assign_changes(found, storage.MountTable())
        for rank in range(1, len(work)):
            store.set(f"undo/work/{rank}", work[rank].encode())
        return work[0]

    def _postpone(self, result: UndoResult) -> None:
        saved = self._saved
        # The new log has the others. In a copy of the job, all belong to the original.
        passed = [
            file
            for file in (saved.postponed if saved is not None and saved.place == self._place else ())
            if file.step < self._position.step
        ]
        files = [*passed, *result.postponed][-2 * MAX_POSTPONED :]
        self._postponed = PostponedFiles(files, self._aside, self._lines.append)
        self._postponed.before_step(self._position.step)

    def _describe(self, result: UndoResult) -> None:
        step = self._position.step
        folders: dict[str, list[str]] = {}
        for path, kept_at in sorted(result.kept.items()):
            folder = "".join(kept_at.partition(self._aside.name)[:2])
            prefix = "the end of " if path in result.cut else ""
            folders.setdefault(folder, []).append(prefix + self._short(path))
        for folder, names in folders.items():
            self._lines.append(
                f"set aside in {folder} what the script wrote after step {step}: {list_reasons(names, _MAX_LISTED)}"
            )
        if names := [self._short(path) for path in result.renamed]:
            self._lines.append(f"restored the names of step {step}: {list_reasons(names, _MAX_LISTED)}")
        if names := [self._short(file.path) for file in result.postponed if file.step > step]:
            self._lines.append(
                f"these stay until the script is about to write them again: {list_reasons(names, _MAX_LISTED)}"
            )
        left = sorted(result.left.items())
        for path, reason in left[:_MAX_WARNINGS]:
            self._lines.append(f"warning: {path} keeps what the script wrote after step {step}: {reason}")
        if len(left) > _MAX_WARNINGS:
            self._lines.append(
                f"warning: the same holds for {counted(len(left) - _MAX_WARNINGS, 'more file')}"
            )

    def _short(self, path: str) -> str:
        return path.removeprefix(f"{self._place.start_directory}/")


def assign_changes(found: Sequence[RankChanges], mounts: storage.MountTable) -> list[RankChanges]:
    """Return the changes that each rank undoes, given those that it has made. A node's lowest rank does its work.

    A node that has left the job may have handed its disk on, as a container does. Its files are then looked for
    where its lowest rank runs now.
    """
    finished = [of_rank.finished_step for of_rank in found if of_rank.finished_step is not None]
    empty = RankChanges(
        "", ended_ns=max(of_rank.ended_ns for of_rank in found), finished_step=max(finished, default=None)
    )
    work = [dataclasses.replace(empty, changes=[]) for _ in found]
    lowest_ranks: dict[str, int] = {}
    for rank, of_rank in enumerate(found):
        lowest_ranks.setdefault(of_rank.host, rank)
    for of_rank in found:
        for change in of_rank.changes:
            is_shared = mounts.is_shared(change.path)
            rank = 0 if is_shared else lowest_ranks.setdefault(change.host, lowest_ranks[of_rank.host])
            work[rank].changes.append(change)
    return work
