"""`ScriptFiles`: a rank's undo log from step to step, and its use in recoveries. `resume.py` uses it in a resume."""

from __future__ import annotations

import atexit
import contextlib
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from keepstep.checkpoint.undo_log import CREATIONS, JobPlace, LoggedEffect, LogHeader
from keepstep.core.causes import RecoveryFault
from keepstep.errors import KeepstepError
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.history import host_identity
from keepstep.transparent.undo import coverage, open_files
from keepstep.transparent.undo.file_undo import UndoScope
from keepstep.transparent.undo.past_changes import PastChange, RankChanges
from keepstep.transparent.undo.postponed import PostponedFiles, UndoState
from keepstep.transparent.undo.programs import ProgramRecorder
from keepstep.transparent.undo.recent_changes import RecentChanges
from keepstep.transparent.undo.resume import attempt_name
from keepstep.transparent.undo.set_aside import SetAside
from keepstep.transparent.undo.step_undo import StepUndo
from keepstep.transparent.undo.together import stamp_of, undo_together
from keepstep.transparent.undo.tracker import TrackerRole, tracker
from keepstep.wire.messages import NEWEST
from keepstep.worker.process import stop_signal
from keepstep.worker.session.recovery.recovery_steps import exit_unrestored, report_inexact
from keepstep.worker.session.session import Session

_OPENINGS = (*CREATIONS, LoggedEffect.REWRITE)


class ScriptFiles:
    """Call it on the training thread.

    Args:
        start_directory: Returns where the script has started.

    Attributes:
        postponed: The files of an earlier run that stay for now, from `start` on.
        lost: What the agents know about the rank's earlier workers, after an undo by a replacement.
        undone_paths: The files whose changes in the step `undo_lost_step` has undone, also the journaled ones.
    """

    def __init__(self, session: Session, start_directory: Callable[[], str]) -> None:
        self.postponed: PostponedFiles | None = None
        self.lost = RecentChanges(RankChanges(""))
        self.undone_paths: set[str] = set()
        self._session = session
        self._start_directory = start_directory
        self._header: LogHeader | None = None
        self._saved_step: int | None = None
        self._repeated: list[StepUndo] = []
        self._undone: set[int] = set()  # the earlier workers' entries, in case this one has to vote again
        # The `stamp_of` the files whose right version is gone: since the resume, and for the repeated step.
        self._gone: Mapping[str, Sequence[int]] = {}
        self._gone_in_step: dict[str, Sequence[int]] = {}

    # ---- from step to step ----------------------------------------------------------------------

    def start(self, current_step: Callable[[], int], state: UndoState | None = None) -> None:
        """Log the script's changes from now on. `state` comes from a resume, or from the rank's record."""
        header = self._begin(self._session.machine.step_count, state and state.place)
        tracker.current_step = current_step
        tracker.begin(header)
        assert tracker.patches is not None
        ProgramRecorder(tracker, tracker.patches)
        stop_signal.handler_context = tracker.suspended.lifted
        stop_signal.uninterruptible = open_files.WRITING_CODE
        state = state or UndoState(header.attempt, self._place)
        self.postponed = PostponedFiles(
            state.postponed, SetAside(state.place, state.aside_name), self._session.log
        )
        self._gone = state.gone
        self._watch_reads()
        generation = self._session.machine.generation
        for file in state.postponed if generation is not None and generation.fresh else ():
            tracker.add(file.step, LoggedEffect.POSTPONED, file.path)  # for a resume from before their steps

    def state(self) -> UndoState | None:
        """Return what a replacement or a resume needs, in a job with checkpoints."""
        header, postponed = self._header, self.postponed
        if header is None or postponed is None or not header.checkpoints:
            return None
        files = tuple(postponed.files.values())
        return UndoState(header.attempt, self._place, postponed.aside.name, files, self._gone)

    def begin_step(self) -> None:
        """Call before the script's code of each step, and after the save of the state that it starts from."""
        step = tracker.current_step()
        tracker.meetings = 0
        if (saved_step := self._session.checkpoints.last_saved_step) != self._saved_step:
            self._saved_step = saved_step
            tracker.add(step, LoggedEffect.SAVED)

    def end_repeated_step(self, step: int) -> None:
        """Call when the script's code after `step` committed steps has ended, before anything could save its files."""
        if not self._repeated or self._repeated[-1].step > step:
            return
        undos, self._repeated = self._repeated, []
        self._gone_in_step = {}
        self._watch_reads()
        for undo in reversed(undos):
            if returned := undo.finish(lambda: self._fetch(undos[-1].step, own=True).found.changes):
                tracker.follow_ends(returned)
                self._session.log(
                    f"put back what the repeated step has not written again: {', '.join(returned[:5])}"
                )

    def note_end_of_script(self) -> None:
        """Call once the script's last step is over."""
        if tracker.role is TrackerRole.RANK and not stop_signal.recently_handled():
            tracker.add(tracker.current_step(), LoggedEffect.FINISHED)

    def close(self) -> None:
        """Stop logging for good, although the script goes on."""
        if tracker.role is TrackerRole.RANK:
            step = tracker.current_step()
            tracker.add(step, LoggedEffect.UNRECORDED, target=f"protection ended after step {step}")
        tracker.uninstall()

    @property
    def _place(self) -> JobPlace:
        assert self._header is not None
        return JobPlace(self._header.start_directory, self._header.checkpoints)

    def _begin(self, step: int, place: JobPlace | None = None) -> LogHeader:
        """Open this worker's log, once. A recovery must not wait for the checkpoint directory here."""
        if self._header is None:
            session = self._session
            assert session.rank is not None
            if place is None:
                given = str(session.checkpoints.directory) if session.checkpoints.enabled else ""
                checkpoints = given and (paths.mounts().resolve(given) or given)
                place = JobPlace(os.path.realpath(self._start_directory()), checkpoints)
            tracker.generation = generation = session.generation_number
            self._header = LogHeader(
                host_identity(), *place, attempt_name(session), session.rank, session.worker, generation, step
            )
            tracker.spool.begin(self._header)
        return self._header

    # ---- versions that are gone -----------------------------------------------------------------

    def _watch_reads(self) -> None:
        names = set(map(os.path.basename, (*self._gone, *self._gone_in_step)))
        tracker.on_read = (lambda given: self._check_read(given, names)) if names else None

    def _check_read(self, given: Any, names: Collection[str]) -> None:
        """Any thread."""
        located = None if tracker.suspended.depth or isinstance(given, int) else coverage.locate(given)
        if located is None or os.path.basename(path := os.path.realpath(located)) not in names:
            return
        session = self._session
        assert session.rank is not None
        if self._gone.get(path) == stamp_of(path):
            reason = (
                f"the script reads {path}, which the resume could not return to its version at the checkpoint"
            )
            exit_unrestored(session, session.rank, reason, RecoveryFault.HIDDEN_STATE)
        if self._gone_in_step.get(path) == stamp_of(path):
            report_inexact(
                session, f"the script reads {path}, which the interrupted step had replaced or removed"
            )

    # ---- recoveries -----------------------------------------------------------------------------

    def note_recovery(self, generation: int) -> None:
        """Note that a recovery's cuts precede this rank's further changes. Any thread."""
        tracker.generation = generation
        if self._header is not None:
            tracker.add(tracker.current_step(), LoggedEffect.RECOVERED, is_journaled=False)

    def undo_lost_step(self, step: int, directories: Collection[str], state: UndoState | None) -> list[str]:
        """In a replacement, undo what the journal lacks, while the other ranks keep their changes.

        Args:
            directories: Those that the journal has created.

        Returns:
            Why the files may differ from an undisturbed run's.
        """
        self._begin(step, state and state.place)
        lost = self.lost = self._fetch(step, own=False)
        changes = lost.without_markers(lost.beyond_journal(directories))
        if not changes:
            return lost.found.warnings
        undo = self._new_undo(step)
        names = {path for change in changes for path in change.paths}
        # If this worker is lost too, its successor inherits a journal that still has these files.
        for path in names:
            tracker.add(step, LoggedEffect.UNDONE, path)
        undo.remember_rows(changes)
        result = undo.carry_out(RankChanges("", changes), UndoScope.ONE_RANK)
        undo.confirm_cuts()
        undo.void(changes)
        self.undone_paths = names.difference(result.gone)
        self._gone_in_step = {path: stamp_of(path) for path in result.gone}
        for line in undo.lines():
            self._session.log(line)
        return [*lost.found.warnings, *undo.problems]

    def undo_interrupted_step(
        self, step: int, *, is_replacement: bool, choose: Callable[[PastChange], bool]
    ) -> StepUndo:
        """Undo the step that all ranks are to repeat, together with them. Raises the errors of the store.

        Args:
            choose: Returns whether a survivor is going to repeat one of its changes.
        """
        session = self._session
        assert session.store is not None and session.rank is not None
        self._begin(step)
        tracker.end_step()
        self.stop_holding_back()
        recent = self._fetch(step, own=not is_replacement)
        own = recent.found
        if is_replacement:
            self.lost = recent
            own.changes = [
                change for change in recent.without_markers(own.changes) if change.time_ns not in self._undone
            ]
        else:
            # The script may open such a file only once, and goes on writing to it.
            held = set(map(coverage.path_of, open_files.written_descriptors())) if own.changes else set()
            held &= {change.path for change in own.changes if change.kind in _OPENINGS and not change.batch}
            own.changes = [change for change in own.changes if change.path not in held and choose(change)]
        self.note_recovery(session.generation_number)
        undo = self._new_undo(step)
        own.attempts = {}
        undo.remember_rows(own.changes)
        joint = undo_together(
            session.store,
            session.rank,
            session.world_size,
            own,
            lambda share: undo.carry_out(share, UndoScope.STEP),
        )
        undo.confirm_cuts()
        undo.void(own.changes)
        if is_replacement:
            self._undone.update(change.time_ns for change in own.changes)
        undo.problems += joint.warnings
        tracker.follow_ends({change.path for change in own.changes})
        self._gone_in_step |= joint.gone
        self._watch_reads()
        for line in undo.lines():
            session.log(line)
        return undo

    def stop_holding_back(self) -> None:
        for undo in self._repeated:
            undo.stop_holding_back()

    def _new_undo(self, step: int) -> StepUndo:
        session = self._session
        undo = StepUndo(
            self._place, step, f"step-{step}-g{session.generation_number}-worker-{session.worker}"
        )
        self._repeated.append(undo)
        return undo

    def _fetch(self, step: int, *, own: bool) -> RecentChanges:
        data = None
        with contextlib.suppress(OSError, KeepstepError):  # the recovery then repeats those changes
            data = self._session.link.fetch(
                "changes", self._session.rank or 0, lineage=NEWEST if own else ""
            ).data
        return RecentChanges.decode(data, self._place, step)


def _at_exit() -> None:
    """The hooks of open files would not survive the interpreter's finalization."""
    if tracker.role is TrackerRole.RANK:
        tracker.end_step()
    tracker.uninstall()


# The script's own handlers are registered later, and so run earlier.
atexit.register(_at_exit)
