"""`LoopFiles`: keeps the undo log in step with the loop, so that a retry or a resume finds the files of its step.

It is this mode's only use of `transparent/undo/`, whose README has the design.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from torch.utils.data import get_worker_info

from keepstep.errors import KeepstepError
from keepstep.model_aware import sandboxing
from keepstep.patching.patches import Patches
from keepstep.transparent.integrations.sqlite import watch_connections
from keepstep.transparent.undo.logged_changes import CheckpointPosition
from keepstep.transparent.undo.past_changes import PastChange
from keepstep.transparent.undo.recent_changes import creates_empty_marker
from keepstep.transparent.undo.resume import ResumeUndo
from keepstep.transparent.undo.service import ScriptFiles
from keepstep.transparent.undo.threads import write_waiting_records
from keepstep.transparent.undo.tracker import tracker
from keepstep.worker.process.inputs import input_recorder
from keepstep.worker.session.session import Session

# A checkpoint that the user has renamed still has a marker with this name.
_GENERATION = re.compile(r"(?:\.keepstep-)?step-\d+-(\w+-g\d+)r?")


class LoopFiles:
    """Call it on the training thread.

    Attributes:
        step: The iteration to which the script's changes belong. The code below a block is part of its iteration.
    """

    def __init__(self, session: Session) -> None:
        self.step = -1
        self._session = session
        self._start_directory = input_recorder.launch_details().directory
        self._files = ScriptFiles(session, lambda: self._start_directory)
        self._resume: ResumeUndo | None = None
        self._is_started = False

    @property
    def has_loader_changes(self) -> bool:
        """Whether the workers of the loop's loader write files, so that they must stop while those change."""
        return tracker.spool.has_loader_changes()

    def undo_since(self, checkpoint: Path, step: int) -> None:
        """Return the files to a checkpoint, together with the other ranks. If one of them is lost, all start again."""
        names = map(_GENERATION.fullmatch, [checkpoint.name, *os.listdir(checkpoint)])
        generation = next((name[1] for name in names if name), "")
        self._resume = ResumeUndo(self._session, self._start_directory, CheckpointPosition(generation, step))
        try:
            self._resume.undo()
        except (RuntimeError, OSError, KeepstepError) as error:
            self._session.groups.abort(f"setup: {error}")
            self._session.await_restart()
        if self._resume.has_loader_changes:
            tracker.spool.note_loader_changes()

    def start(self) -> None:
        """Log the script's changes, once this worker holds its rank's state."""
        if self._is_started:
            return
        self._is_started = True
        write_waiting_records()
        sandboxing.leave_sandbox(self._session.log)
        resume = self._resume
        self.step = self._session.machine.step_count - 1
        self._files.start(lambda: self.step, None if resume is None else resume.state())
        if resume is not None:
            resume.report()
            resume.finish()

    def remove_again(self, removed: Sequence[str]) -> None:
        """After a resume, take away the setup's files that the job had removed by its checkpoint.

        That is no change of the script's, so a later resume must not undo it.
        """
        assert self._resume is not None
        with tracker.suspended:
            self._resume.set_aside(sandboxing.remove_again(removed))

    def advance(self) -> None:
        """Call before the code that follows a commit, and before a save of the state that it starts from."""
        step = self._session.machine.step_count
        if self._is_started and step != self.step:
            tracker.end_step()
            if step > self.step:
                self._files.end_repeated_step(self.step)
            self.step = step
            if self._files.postponed is not None:
                self._files.postponed.before_step(step + 1)

    def after_save(self) -> None:
        self._files.begin_step()

    def before_barrier(self) -> None:
        """Write the step's buffered rows, which a failure after its commit would lose."""
        tracker.end_step()

    def end_loop(self) -> None:
        if self._files.postponed is not None:
            self._files.postponed.at_end()
        self._files.note_end_of_script()

    def undo_step(self, step: int, *, repeats: bool, restarts_loader: bool) -> None:
        """In a recovery to `step` committed steps, undo the later changes. Raises the errors of the store.

        Args:
            repeats: Whether this rank, if it is a survivor, has begun an iteration that it is going to run again.
            restarts_loader: Whether it is going to fetch again the batches that it has not committed.
        """
        plan = self._session.machine.recovery_plan
        # If no rank was lost, this one may have caused the failure, and have left a marker against it.
        keeps_markers = plan is not None and plan.keeps_all

        def is_repeated(change: PastChange) -> bool:
            if change.batch:
                return restarts_loader
            return repeats and not (keeps_markers and creates_empty_marker(change))

        undo = self._files.undo_interrupted_step(
            step, is_replacement=not self._is_started, choose=is_repeated
        )
        for reason in undo.problems:
            self._session.inexact.mark(reason, once=True)
        if any(change.batch for change in self._files.lost.found.changes):
            tracker.spool.note_loader_changes()
        if repeats and self._is_started:
            undo.hold_back_writes()

    def before_retry(self) -> None:
        """Call once the rest of an interrupted iteration has run."""
        self._files.stop_holding_back()


def watch_databases() -> None:
    """Log the rows of the SQLite databases that the script opens from now on."""
    watch_connections(Patches())


def begin_batch(batch: str) -> None:
    """In a worker of the loop's loader, name the batch to which its next rows belong."""
    if get_worker_info() is not None:
        tracker.become_loader_worker()
        tracker.batch = batch


def collate_and_flush(collate: Callable[[Any], Any], samples: Any) -> Any:
    """End a worker's batch, whose rows must be in their files before the script gets it."""
    batch = collate(samples)
    tracker.flush()
    return batch


note_delivery = tracker.note_delivery
