"""`ResumeUndo`: a resuming rank's part in returning the script's files to their state at the checkpoint."""

from __future__ import annotations

import contextlib
import io
import os
from collections.abc import Iterable
from pathlib import Path

from keepstep.checkpoint import layout
from keepstep.checkpoint.signing import UntrustedError, signing_key
from keepstep.checkpoint.undo_log import CREATIONS, JobPlace, LoggedEffect
from keepstep.core.text import counted
from keepstep.transparent import sandbox
from keepstep.transparent.problems import list_reasons
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.history import host_identity
from keepstep.transparent.undo import logged_changes
from keepstep.transparent.undo.file_undo import NO_VERSION, FileUndo, UndoResult, UndoScope
from keepstep.transparent.undo.logged_changes import ChangeReader, CheckpointPosition
from keepstep.transparent.undo.past_changes import PastChange, RankChanges
from keepstep.transparent.undo.postponed import MAX_POSTPONED, PostponedFiles, UndoState
from keepstep.transparent.undo.set_aside import ByteRange, SetAside
from keepstep.transparent.undo.together import JointUndo, undo_together
from keepstep.worker.session.session import Session

# The changes of all ranks pass through one agent and one process.
_MAX_RANK_CHANGES = 100_000
_MAX_JOB_CHANGES = 1_000_000
_MAX_LISTED = 5
_MAX_WARNINGS = 40


def attempt_name(session: Session) -> str:
    """Return the name of the session's attempt, or nothing in a job without checkpoints."""
    spec = session.link.welcome.checkpoints
    return "" if spec is None else f"{spec.run}-g{session.directory.fresh_since}"


class ResumeUndo:
    """The files of one resume. All ranks call `undo` in the sandbox, once none can reject the checkpoint any more.

    Args:
        saved: What a transparent checkpoint holds about the undo log. Earlier releases have stored none.
        key: The checkpoints' signing key, where the sandbox may hide its file.

    Attributes:
        has_loader_changes: Whether this rank's loader workers write files.
    """

    def __init__(
        self,
        session: Session,
        start_directory: str,
        position: CheckpointPosition,
        saved: UndoState | None = None,
        key: bytes = b"",
    ) -> None:
        assert session.rank is not None
        self.has_loader_changes = False
        self._session = session
        self._rank = session.rank
        self._saved = saved
        self._key = key
        self._position = position
        self._attempt = attempt_name(session)
        self._place = JobPlace(
            os.path.realpath(start_directory), os.path.realpath(session.checkpoints.directory)
        )
        folder = f"step-{position.step}-{self._attempt}"
        self._aside = SetAside(self._place, f"{folder}/rank-{self._rank}" if self._rank else folder)
        self._lines: list[str] = []
        self._postponed = PostponedFiles((), self._aside, self._lines.append)
        self._rewritten: set[str] = set()  # by this rank
        self._joint = JointUndo()

    def undo(self) -> None:
        """Change the files, together with the other ranks. Raises the errors of the generation's store."""
        store = self._session.store
        assert store is not None
        own = self._read()
        self._rewritten = {change.path for change in own.changes if change.kind is LoggedEffect.REWRITE}
        # The repeated setup may have created them too, but the checkpoint has not seen them.
        sandbox.keep_missing(_created_by(own.changes))
        self.has_loader_changes = any(change.batch for change in own.changes)
        joint = self._joint = undo_together(store, self._rank, self._session.world_size, own, self._carry_out)
        if joint.warnings:
            reasons = list_reasons(joint.warnings, _MAX_LISTED)
            self._lines.append(f"warning: the script's files may differ from an undisturbed run's: {reasons}")
        self._lines += describe(joint.own, self._aside, self._position.step)
        self._postpone(joint.own)

    def set_aside(self, names: Iterable[str]) -> None:
        """Move further files out of the script's way, unless they are gone."""
        for path in names:
            with contextlib.suppress(OSError):
                self._session.log(f"set aside {path} as {self._aside.move(path)}")

    def report(self) -> None:
        """Log what `undo` has done. Call it outside the sandbox, because the console hides a warm-up."""
        while self._lines:
            self._session.log(self._lines.pop(0))

    def state(self) -> UndoState:
        """Return the argument of `ScriptFiles.start`."""
        postponed = tuple(self._postponed.files.values())
        return UndoState(self._attempt, self._place, self._aside.name, postponed, self._joint.gone)

    def finish(self) -> None:
        """Record that the changes are undone. Call it once the rank's new log has the postponed files."""
        if self._rank:
            return
        try:
            logged_changes.mark_resumed(self._place.checkpoints, self._attempt, self._position)
            logged_changes.mark_undone(self._place.checkpoints, self._joint.attempts)
        except OSError as error:
            self._session.log(
                f"warning: cannot record that the resume has put the script's files back: {error}"
            )

    def restore_longer_file(
        self, file: io.FileIO, position: int, *, is_only_writer: bool, is_edited: bool
    ) -> bool:
        """Handle a restored file that `undo` has left longer than its `position`. Returns whether to go on at its end.

        Args:
            is_edited: Whether it is known to have changed while no job was running.
        """
        path = os.readlink(f"/proc/self/fd/{file.fileno()}")
        # Logs of release 0.7.0 do not follow a file that the script changes in place.
        is_logged = self._saved is not None and not file.readable() and path not in self._rewritten
        if is_logged or is_edited:
            if "a" not in file.mode:
                self._session.log(
                    f"warning: {path} has grown since the checkpoint, and the script keeps that part"
                )
            return not file.readable()
        if is_only_writer:
            try:
                tail = self._aside.cut(path, [ByteRange(position, os.fstat(file.fileno()).st_size)])
                self._session.log(f"set aside the end of {path} as {tail}")
            except OSError as error:
                self._session.log(f"warning: the end of {path} cannot be set aside: {error}")
        return False

    def _read(self) -> RankChanges:
        host = host_identity()
        world_size = self._session.world_size
        if not paths.is_directory(f"{self._place.checkpoints}/{layout.UNDO_LOG}"):
            return RankChanges(host)
        try:
            key = self._key or signing_key(Path(self._place.checkpoints))
        except (OSError, UntrustedError) as error:
            return RankChanges(host, warnings=[f"the undo log cannot be read ({error})"])
        limit = min(_MAX_JOB_CHANGES // world_size, _MAX_RANK_CHANGES) if self._rank else _MAX_RANK_CHANGES
        return ChangeReader(self._place, self._position, key, host=host, limit=limit).read(
            self._rank, world_size
        )

    def _carry_out(self, share: RankChanges) -> UndoResult:
        undo = FileUndo(share, self._aside, UndoScope.RESUME)
        try:
            undo.run()
        except Exception as error:  # the files may stay wrong; the job must still resume
            self._lines.append(f"warning: the script's files are not all put back: {error!r}")
        return undo.result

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


def _created_by(changes: Iterable[PastChange]) -> list[str]:
    """Return the paths that did not exist before the changes."""
    is_new: dict[str, bool] = {}
    for change in changes:
        is_new.setdefault(change.path, change.kind in CREATIONS)
        if change.kind is LoggedEffect.RENAME:  # an entry for the file that it has replaced would precede it
            is_new.setdefault(change.target, True)
    return [path for path in is_new if is_new[path]]


def describe(result: UndoResult, aside: SetAside, step: int) -> list[str]:
    """Return the lines for the log about an undo to `step`."""

    def short(path: str) -> str:
        return path.removeprefix(f"{aside.place.start_directory}/")

    folders: dict[str, list[str]] = {}
    for prefix, places in (("the end of ", result.tails), ("", result.kept)):
        for path, kept_at in sorted(places.items()):
            folders.setdefault("".join(kept_at.partition(aside.name)[:2]), []).append(prefix + short(path))
    lines = [
        f"set aside in {folder} what the script wrote after step {step}: {list_reasons(names, _MAX_LISTED)}"
        for folder, names in folders.items()
    ]
    if names := list(map(short, result.restored)):
        lines.append(f"restored the files of step {step}: {list_reasons(names, _MAX_LISTED)}")
    if names := [short(file.path) for file in result.postponed if file.step > step]:
        lines.append(
            f"these stay until the script is about to write them again: {list_reasons(names, _MAX_LISTED)}"
        )
    left = sorted((result.left | dict.fromkeys(result.gone, NO_VERSION)).items())
    lines += [
        f"warning: {path} is not as it was at step {step}: {reason}" for path, reason in left[:_MAX_WARNINGS]
    ]
    if len(left) > _MAX_WARNINGS:
        lines.append(f"warning: the same holds for {counted(len(left) - _MAX_WARNINGS, 'more file')}")
    return lines
