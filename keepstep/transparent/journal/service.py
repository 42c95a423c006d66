"""A rank's journal of file operations: stored with its record in each segment, and replayed by its replacement.

The same goes for the answers to its HTTP requests, which `sandbox/network/answers.py` collects.
The rank's undo log, which also has the changes of other writers, follows the same segments.
"""

from __future__ import annotations

import dataclasses
import os
import sys
from collections.abc import Callable, Sequence
from types import TracebackType

from keepstep.checkpoint.undo_log import LoggedEffect
from keepstep.core.causes import RecoveryFault
from keepstep.transparent import sandbox
from keepstep.transparent.journal import interception, peers
from keepstep.transparent.journal.operations import (
    APPENDS,
    CREATIONS,
    LIMITS_TEXT,
    Effect,
    FileOperation,
    JournalWriter,
    SegmentJournal,
)
from keepstep.transparent.journal.outputs import output_tracker
from keepstep.transparent.journal.replay import FileReplay
from keepstep.transparent.journal.written_inputs import WrittenInputs
from keepstep.transparent.problems import end_protection_after
from keepstep.transparent.process import launch
from keepstep.transparent.records import CommitRecord, JournalKind, RecordStore
from keepstep.transparent.sandbox import checkpoints, memory_maps, paths
from keepstep.transparent.sandbox.history import History, host_identity
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.sandbox.network.answers import answer_log
from keepstep.transparent.undo import rows
from keepstep.transparent.undo.coverage import covers, is_temporary
from keepstep.transparent.undo.postponed import UndoState
from keepstep.transparent.undo.service import ScriptFiles
from keepstep.transparent.undo.tracker import tracker
from keepstep.worker.process.inputs import input_recorder
from keepstep.worker.session.recovery.recovery_steps import report_assumed, report_inexact
from keepstep.worker.session.session import Session

MAX_FORGIVEN_REMOVALS = 100

TOO_MANY_OPERATIONS = (
    f"the script makes more than {LIMITS_TEXT}, between two steps, and a replacement would repeat the later ones. "
    "Write fewer files, or append in larger pieces"
)
RESUMED = (
    "Keepstep: the job has resumed from a checkpoint, and the code after it ran twice. The error may come from "
    "what the first run did to this file."
)


class FileJournal:
    """Journals each segment of this rank. Call it on the training thread.

    Args:
        check: The protection check that fails if the journal cannot be stored, because the record is then lost.
        on_full: Gets the reason when a segment exceeds the journal's limits.
        on_write: Gets the canonical path of each file that the script writes, replaces or removes.
    """

    def __init__(
        self,
        session: Session,
        store: RecordStore,
        script_files: ScriptFiles,
        check: str,
        on_full: Callable[[str], None],
        on_write: Callable[[str], None],
    ) -> None:
        self._on_write = on_write
        self._session, self._store, self._check, self._on_full = session, store, check, on_full
        self._host = ""
        self._writer: JournalWriter | None = None
        self._interceptor: interception.Interceptor | None = None
        self._resumed = False
        self._forgiven: set[str] = set()
        self._excepthook = sys.excepthook
        self._script_files = script_files
        #: Whether `move_postponed_files` has anything to do.
        self.has_postponed_files = False
        self._undo_state = b""
        self._is_saving = False
        self._saved: dict[int, Sequence[bytes]] = {}  # the latest pages, by their step

    def pages_of(self, step: int) -> Sequence[bytes]:
        """Return the journal of the segment that follows `step` committed steps. Any thread."""
        return tuple(self._saved.get(step, ()))

    def count_meeting(self) -> None:
        if self._interceptor is not None:
            self._interceptor.count_meeting()

    def resume(self, record: CommitRecord, peer_journals: Sequence[bytes]) -> None:
        """Prepare to run the segment after `record`, which this worker has restored and stored."""
        interceptor = self._start(record.route.inputs, record.undo)
        generation = self._session.machine.generation
        assert generation is not None
        lost = self._script_files.lost
        history = History.decode(record.route.files)
        self._resumed = history.pauses is not None
        # A migration's source has stopped at the commit point.
        is_repeating = not generation.fresh and not generation.planned
        if self._resumed:
            self._excepthook, sys.excepthook = sys.excepthook, self._explain
        if is_repeating and not lost.is_known:
            interceptor.on_other_thread = self._report_thread
        for path in _written_maps(history.started_ns) if is_repeating else ():
            self._report(f"{path} is a writable memory map, so its updates since the last step happen again")
        output_tracker.inherit(record.outputs)
        answer_log.resume(
            record.route.answers, record.answers, self._report_other_answer, self._report_unverified
        )
        if record.journal or peer_journals:
            journal = without_undone(SegmentJournal.decode(record.journal), self._script_files)
            peer_operations = peers.peer_operations(peer_journals)
            replay = FileReplay(journal, self._report, self._report_marker, peer_operations, lost)
            self._current_writer().inherit(journal)
            interceptor.begin_replay(replay)
            if not lost.is_known:
                _log_inherited(journal)

    def begin_segment(self) -> None:
        """Journal the script's calls from now on."""
        assert self._interceptor is not None
        self._script_files.begin_step()
        self._interceptor.begin_segment(self._current_writer)
        answer_log.begin_segment(self._save_answers)

    def end_segment(self) -> None:
        """Call at the commit point, before the barrier. The journal stays stored."""
        self._stop_journaling()
        self.move_postponed_files()

    def move_postponed_files(self) -> None:
        """Call instead of `end_segment` once protection has ended."""
        postponed = self._script_files.postponed
        if postponed is not None and postponed.before_step(self._session.segment.step + 1):
            self._update_undo_state()

    def end_script(self) -> None:
        """Call instead of `end_segment` once the script has returned."""
        self._stop_journaling()
        if self._script_files.postponed is not None:
            self._script_files.postponed.at_end()
        self._script_files.note_end_of_script()

    def _stop_journaling(self) -> None:
        answer_log.end_segment()
        if (interceptor := self._interceptor) is None:
            self._end_setup()
            return
        interceptor.end_segment()
        interceptor.end_replay()
        interceptor.on_other_thread = None
        self._writer = None
        self._script_files.end_repeated_step(self._session.machine.step_count)

    def before_capture(self) -> None:
        """Begin to collect the open files. The capture adds those that the script holds."""
        assert self._interceptor is not None
        output_tracker.begin_commit()
        self._interceptor.note_open_logs()

    def with_outputs(self, record: CommitRecord) -> CommitRecord:
        """Add the state of the rank's latest output to the record of that capture."""
        pages = output_tracker.commit()
        if pages or self._undo_state:
            return dataclasses.replace(record, outputs=pages, undo=self._undo_state)
        return record

    def close(self) -> None:
        """Stop journaling for good."""
        answer_log.stop()
        if self._interceptor is not None:
            self._stop_journaling()
            self._interceptor.uninstall()
            if self._resumed:
                self._interceptor.keep_forgiving()
        self._script_files.close()

    def _end_setup(self) -> None:
        """Change the patches at the first commit point, before the census looks at the libraries' globals."""
        if self._session.checks.disabled:
            return
        try:
            sandbox.record_first_commit()
            self._start(input_recorder.encoded())
        except Exception as error:  # protection may fail; training must not
            end_protection_after(error, self._session)

    def _start(self, inputs: bytes, undo_state: bytes = b"") -> interception.Interceptor:
        interceptor = self._interceptor = interception.install()
        interceptor.forgive, self._host = self._forgive, host_identity()
        interceptor.on_read = process_inputs().reads.note_segment_read
        interceptor.on_change = [self._on_write]
        if (control := self._session.checkpoints).enabled:
            data_files = process_inputs().data_files()
            written = WrittenInputs(inputs, data_files, launch.original().directory, control.directory)
            interceptor.on_change.append(written.note_write)
        machine = self._session.machine
        self._script_files.start(
            lambda: machine.step_count, UndoState.decode(undo_state) if undo_state else None
        )
        self._update_undo_state()
        return interceptor

    def _update_undo_state(self) -> None:
        state = self._script_files.state()
        postponed = self._script_files.postponed
        assert postponed is not None and self._interceptor is not None
        self._undo_state = b"" if state is None else state.encode()
        self.has_postponed_files = bool(postponed.files)
        self._interceptor.make_room = postponed.make_room if postponed.files else None

    def _current_writer(self) -> JournalWriter:
        if self._writer is None:
            self._writer = JournalWriter(self._save, self._host)
        return self._writer

    def _save(self, pages: Sequence[bytes], durable: bool) -> None:
        if self._writer is not None and self._writer.full:
            self._on_full(TOO_MANY_OPERATIONS)
        self._saved = {self._session.machine.step_count: pages}
        self._amend(JournalKind.FILES, pages, durable)

    def _save_answers(self, pages: Sequence[bytes], durable: bool) -> None:
        # The garbage collector may close a response in the middle of a save. The next one then has its answer.
        if not self._is_saving:
            self._amend(JournalKind.ANSWERS, pages, durable)

    def _amend(self, kind: JournalKind, pages: Sequence[bytes], durable: bool) -> None:
        session = self._session
        if self._is_donor():
            # Its migration's target has taken over in mid-segment, and must find all that this worker did.
            with session.lock:
                session.lock.wait_for(lambda: not self._is_donor() or session.released)
        with answer_log.lock:  # one thread may write a file while another gets an answer
            self._is_saving = True
            try:
                self._store.amend(pages, session.machine.step_count, durable=durable, kind=kind)
            except OSError as error:
                contents = "file operations" if kind is JournalKind.FILES else "HTTP requests"
                reason = f"its journal of {contents} cannot be stored: {error}"
                session.checks.failed(self._check, reason, session.machine.step_count)
            finally:
                self._is_saving = False

    def _is_donor(self) -> bool:
        generation = self._session.machine.generation
        return generation is not None and self._session.worker in generation.donors

    def _report(self, reason: str) -> None:
        report_inexact(self._session, reason)

    def _report_other_answer(self, reason: str) -> None:
        """Any thread. The service has moved on, so no restart would get the lost rank's answer either."""
        self._session.inexact.mark_wrong(reason, RecoveryFault.HIDDEN_STATE)

    def _report_marker(self, path: str) -> None:
        reason = (
            f"the replacement could see {path}, which the lost rank had written since its last step, "
            "and may have skipped code because of that"
        )
        self._report_unverified(reason)

    def _report_unverified(self, reason: str) -> None:
        report_assumed(self._session, (), unverified=reason)

    def _report_thread(self, path: str) -> None:
        """Any thread. Renaming a temporary file is part of writing it, and this worker's checkpoints are its own."""
        spec = self._session.link.welcome.checkpoints
        is_own = spec is not None and paths.within(path, os.path.realpath(spec.directory))
        if not is_own and not is_temporary(path):
            self._report(f"a thread renames or removes {path}, which it may also have done in the lost rank")

    def _forgive(self, path: str) -> bool:
        """Let the rotation of numbered files find one missing after a resume, or the job would always fail there.

        A resume cannot bring back a file that the job has removed, if no version of it could be kept.
        """
        if not (self._resumed and checkpoints.is_numbered(path)) or path in self._forgiven:
            return False
        if len(self._forgiven) >= MAX_FORGIVEN_REMOVALS:
            return False
        self._forgiven.add(path)
        self._session.log(f"the script removes {path}, which is gone: it may have done so before the resume")
        return True

    def _explain(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if isinstance(error, OSError) and error.filename is not None:
            error.add_note(RESUMED)
        self._excepthook(kind, error, trace)


def undo_lost_segment(record: CommitRecord, step: int, script_files: ScriptFiles) -> list[str]:
    """In a replacement, undo what no replay can skip. Returns why the files may differ from an undisturbed run's."""
    journal = SegmentJournal.decode(record.journal)
    directories = {operation.path for operation in journal.operations if operation.effect is Effect.MKDIR}
    reasons = script_files.undo_lost_step(
        step, directories, UndoState.decode(record.undo) if record.undo else None
    )
    return reasons + undo_rows(without_undone(journal, script_files))


def undo_rows(journal: SegmentJournal) -> list[str]:
    """Undo the journal's changes of SQLite rows. Returns the reasons for an inexact result."""
    changes: dict[str, list[str]] = {}
    failures = []
    for operation in journal.operations:
        if operation.effect is Effect.ROWS:
            changes.setdefault(operation.path, []).append(operation.target)
        elif operation.effect is Effect.STATEMENT:
            failures.append((operation.path, operation.target))
    failures += [(path, reason) for path in changes if (reason := rows.undo_changes(path, changes[path]))]
    return [
        f"the lost rank's last changes of {path} may be repeated or lost: {reason}"
        for path, reason in failures
    ]


def without_undone(journal: SegmentJournal, script_files: ScriptFiles) -> SegmentJournal:
    """Leave out the operations that have been undone, and that the replacement therefore really repeats."""
    undone = script_files.undone_paths
    has_logged_programs = LoggedEffect.PROGRAM in script_files.lost.found.notes

    def is_undone(operation: FileOperation) -> bool:
        if operation.effect is Effect.PROGRAM:
            return has_logged_programs
        return operation.effect is not Effect.MKDIR and not undone.isdisjoint(
            (operation.path, operation.victim)
        )

    journal.operations = [operation for operation in journal.operations if not is_undone(operation)]
    return journal


def _log_inherited(journal: SegmentJournal) -> None:
    """Log again what the lost rank has created and appended, because its node may have taken the end of its log."""
    step = tracker.current_step()
    for operation in (operation for operation in journal.operations if not operation.error):
        before = operation.before.get(operation.path)
        if operation.effect in APPENDS and before is not None:
            tracker.add(step, LoggedEffect.APPEND, operation.path, start=before.size_bytes, is_journaled=True)
        elif (operation.effect in CREATIONS or operation.effect is Effect.WRITE) and operation.creates_file:
            tracker.add(step, LoggedEffect.ENSURE, operation.path, is_journaled=True)


def _written_maps(started_ns: int) -> list[str]:
    """Return the files that this process can write through memory, and that the job has written."""
    mapped = dict.fromkeys(mapping.path for mapping in memory_maps.writable_maps())
    return [
        path
        for path in mapped
        # SQLite maps the index of its write-ahead log, and rebuilds it after a crash.
        if not path.endswith("-shm")
        and covers(path)
        and (found := paths.status(path))
        and found.st_mtime_ns >= started_ns
    ]
