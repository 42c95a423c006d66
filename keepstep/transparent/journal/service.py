"""A rank's journal of file operations: stored with its record in each segment, and replayed by its replacement.

The same goes for the answers to its HTTP requests, which `sandbox/network/answers.py` collects.
In a job with checkpoints, the operations also go into the rank's undo log, for a resume.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import io
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import Any

from keepstep.core.causes import RecoveryFault
from keepstep.transparent import sandbox
from keepstep.transparent.journal import interception, peers
from keepstep.transparent.journal.operations import (
    CREATIONS,
    LIMITS_TEXT,
    Effect,
    JournalWriter,
    SegmentJournal,
)
from keepstep.transparent.journal.outputs import live_file_handlers, output_tracker
from keepstep.transparent.journal.postponed import PostponedFiles, UndoState
from keepstep.transparent.journal.replay import FileReplay, is_temporary
from keepstep.transparent.journal.set_aside import SetAside
from keepstep.transparent.journal.undo_log import JobPlace, LoggedChange, LoggedEffect, UndoLog
from keepstep.transparent.journal.written_inputs import WrittenInputs
from keepstep.transparent.problems import end_protection_after
from keepstep.transparent.process import launch
from keepstep.transparent.records import CommitRecord, JournalKind, RecordStore
from keepstep.transparent.sandbox import checkpoints, memory_maps, paths
from keepstep.transparent.sandbox.history import History, host_identity
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.sandbox.network.answers import answer_log
from keepstep.worker.process import stop_signal
from keepstep.worker.process.heap import tracked_objects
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
        # A replacement takes that of its record instead.
        self._attempt = attempt_name(session)
        self._postponed: PostponedFiles | None = None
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
        interceptor, generation = (
            self._start(record.route.inputs, record.undo),
            self._session.machine.generation,
        )
        assert generation is not None
        log = interceptor.undo_log
        if log is not None and self._postponed is not None and generation.fresh:
            for file in self._postponed.files.values():  # for a resume from a checkpoint before their steps
                log.add(LoggedChange(file.step, time.time_ns(), LoggedEffect.POSTPONED, file.path))
        history = History.decode(record.route.files)
        self._resumed = history.pauses is not None
        # A migration's source has stopped at the commit point.
        is_repeating = not generation.fresh and not generation.planned
        if self._resumed:
            self._excepthook, sys.excepthook = sys.excepthook, self._explain
        if is_repeating:
            interceptor.on_other_thread = self._report_thread
        for path in _written_maps(history.started_ns) if is_repeating else ():
            self._report(f"{path} is a writable memory map, so its updates since the last step happen again")
        output_tracker.inherit(record.outputs)
        answer_log.resume(
            record.route.answers, record.answers, self._report_other_answer, self._report_unverified
        )
        if record.journal or peer_journals:
            journal = SegmentJournal.decode(record.journal)
            peer_operations = peers.peer_operations(peer_journals)
            replay = FileReplay(journal, self._report, self._report_marker, peer_operations)
            self._current_writer().inherit(journal)
            interceptor.begin_replay(replay)
            if log is not None:
                _note_creations(log, journal)

    def begin_segment(self) -> None:
        """Journal the script's calls from now on."""
        assert self._interceptor is not None
        self._advance_undo_log()
        self._interceptor.meetings = 0
        self._interceptor.begin_segment(self._current_writer)
        answer_log.begin_segment(self._save_answers)

    def end_segment(self) -> None:
        """Call at the commit point, before the barrier. The journal stays stored."""
        self._stop_journaling()
        self.move_postponed_files()

    def move_postponed_files(self) -> None:
        """Call instead of `end_segment` once protection has ended."""
        if self._postponed is not None and self._postponed.before_step(self._session.segment.step + 1):
            self._update_undo_state()

    def end_script(self) -> None:
        """Call instead of `end_segment` once the script has returned."""
        self._stop_journaling()
        if self._postponed is not None:
            self._postponed.at_end()
        if (log := self._advance_undo_log()) is not None and not stop_signal.recently_handled():
            log.note(LoggedEffect.FINISHED)
        self.log_until_exit()

    def log_until_exit(self) -> None:
        """Call if the script goes on outside a segment. No replacement repeats that code, but a resume must undo it."""
        if (
            self._interceptor is not None
            and self._interceptor.writer is None
            and self._advance_undo_log() is not None
        ):
            self._interceptor.begin_segment(self._unstored_writer())

    def _handler_context(self) -> contextlib.AbstractContextManager[object]:
        if self._interceptor is None or self._advance_undo_log() is None:
            return contextlib.nullcontext()
        return self._interceptor.interrupted(self._unstored_writer())

    def _unstored_writer(self) -> Callable[[], JournalWriter]:
        writer = JournalWriter(lambda pages, durable: None, self._host)
        return lambda: writer

    def _advance_undo_log(self) -> UndoLog | None:
        """Give the undo log the current step, before the script's code runs. Returns the log, if there is one."""
        log = None if self._interceptor is None else self._interceptor.undo_log
        if log is not None:
            log.step = self._session.machine.step_count
        return log

    def _stop_journaling(self) -> None:
        answer_log.end_segment()
        if (interceptor := self._interceptor) is None:
            self._end_setup()
            return
        interceptor.end_segment()
        interceptor.end_replay()
        interceptor.on_other_thread = None
        self._writer = None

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
            if (log := self._interceptor.undo_log) is not None:
                log.note(LoggedEffect.UNRECORDED, target=f"protection ended after step {log.step}")
                self._interceptor.undo_log = None
            if self._resumed:
                self._interceptor.keep_forgiving()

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
            self._start_undo_log(interceptor, undo_state)
        for file, path, appends in _open_for_writing(only_appending=not control.enabled):
            if appends:
                interceptor.watch(file, path)
            else:
                interceptor.watch_position(file, path)
        return interceptor

    def _start_undo_log(self, interceptor: interception.Interceptor, encoded: bytes) -> None:
        session = self._session
        assert session.rank is not None
        state = UndoState.decode(encoded) if encoded else UndoState(self._attempt, job_place(session))
        self._attempt = state.attempt
        self._postponed = PostponedFiles(
            state.postponed, SetAside(state.place, state.aside_name), session.log
        )
        log = UndoLog(state.place, state.attempt, rank=session.rank, worker=session.worker, warn=session.log)
        log.step = session.machine.step_count
        interceptor.undo_log = log
        stop_signal.handler_context = self._handler_context
        stop_signal.uninterruptible = interception.WRITING_CODE
        self._update_undo_state()

    def _update_undo_state(self) -> None:
        postponed = self._postponed
        assert postponed is not None and self._interceptor is not None
        self._undo_state = UndoState.of(self._attempt, postponed).encode()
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

        A resume cannot bring back what the job has removed since its checkpoint.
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


def attempt_name(session: Session) -> str:
    """Return the name of the undo logs of the session's generation, which must be a fresh one for it to be used."""
    spec, generation = session.link.welcome.checkpoints, session.machine.generation
    return "" if spec is None or generation is None else f"{spec.run}-g{generation.number}"


def job_place(session: Session) -> JobPlace:
    """Return the directories of a job with checkpoints."""
    return JobPlace(
        os.path.realpath(launch.original().directory), os.path.realpath(session.checkpoints.directory)
    )


def at_exit() -> None:
    """Complete the undo log. Register this before the script's own exit handlers, so that it runs after them."""
    if (interceptor := interception.installed()) is not None and (log := interceptor.undo_log) is not None:
        interceptor.end_segment()  # the patches of open files would not survive the interpreter's finalization
        interceptor.undo_log = None
        log.close()


def _note_creations(log: UndoLog, journal: SegmentJournal) -> None:
    """Log again what the lost rank has created, because its own log may lack the end."""
    for operation in journal.operations:
        is_creation = operation.effect in CREATIONS or operation.effect is Effect.WRITE
        if is_creation and operation.creates_file and not operation.error:
            log.note(
                LoggedEffect.ENSURE if operation.effect is Effect.MKDIR else LoggedEffect.CREATE,
                operation.path,
            )


def _written_maps(started_ns: int) -> list[str]:
    """Return the files that this process can write through memory, and that the job has written."""
    mapped = dict.fromkeys(mapping.path for mapping in memory_maps.writable_maps())
    return [
        path
        for path in mapped
        # SQLite maps the index of its write-ahead log, and rebuilds it after a crash.
        if not path.endswith("-shm")
        and interception.covers(path)
        and (found := paths.status(path))
        and found.st_mtime_ns >= started_ns
    ]


def _open_for_writing(*, only_appending: bool) -> Iterator[tuple[Any, str, bool]]:
    """Yield the outermost object and the path of each file that the setup or a restore has opened, and if it appends."""
    written = {}
    logs = {handler.baseFilename for handler in live_file_handlers()}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # closed meanwhile
            path = os.readlink(f"/proc/self/fd/{descriptor}")
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) if descriptor > 2 else 0
            appends = bool(flags & os.O_APPEND)
            is_wanted = appends or (flags & os.O_WRONLY and not only_appending)
            if is_wanted and path not in logs and interception.covers(path) and os.path.isfile(path):
                written[descriptor] = (path, appends)
    if not written:
        return
    layers = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO)
    opened: list[Any] = [found for found in tracked_objects() if type(found) in layers]
    for file in sorted(opened, key=lambda file: layers.index(type(file))):
        with contextlib.suppress(OSError, ValueError, AttributeError):  # closed, or in memory
            if (description := written.pop(file.fileno(), None)) is not None:
                yield file, *description
