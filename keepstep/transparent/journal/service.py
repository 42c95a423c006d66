"""A rank's journal of file operations: stored with its record in each segment, and replayed by its replacement."""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import io
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import Any

from keepstep.transparent import sandbox
from keepstep.transparent.journal import interception
from keepstep.transparent.journal.operations import LIMITS_TEXT, JournalWriter, SegmentJournal
from keepstep.transparent.journal.outputs import live_file_handlers, output_tracker
from keepstep.transparent.journal.replay import FileReplay, is_temporary
from keepstep.transparent.journal.written_inputs import WrittenInputs
from keepstep.transparent.problems import end_protection_after
from keepstep.transparent.process import launch
from keepstep.transparent.records import CommitRecord, RecordStore
from keepstep.transparent.sandbox import checkpoints, memory_maps, paths
from keepstep.transparent.sandbox.history import History, host_identity
from keepstep.transparent.sandbox.inputs.service import process_inputs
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

    def resume(self, record: CommitRecord) -> None:
        """Prepare to run the segment after `record`, which this worker has restored and stored."""
        interceptor, generation = self._start(record.route.inputs), self._session.machine.generation
        assert generation is not None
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
        if record.journal:
            journal = SegmentJournal.decode(record.journal)
            replay = FileReplay(journal, self._report, self._report_marker)
            self._current_writer().inherit(journal)
            interceptor.begin_replay(replay)

    def begin_segment(self) -> None:
        """Journal the script's calls from now on."""
        assert self._interceptor is not None
        self._interceptor.begin_segment(self._current_writer)

    def end_segment(self) -> None:
        """Call at the commit point or the end of the script, before the barrier. The journal stays stored."""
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
        return dataclasses.replace(record, outputs=pages) if pages else record

    def close(self) -> None:
        """Stop journaling for good."""
        if self._interceptor is not None:
            self.end_segment()
            self._interceptor.uninstall()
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

    def _start(self, inputs: bytes) -> interception.Interceptor:
        interceptor = self._interceptor = interception.install()
        interceptor.forgive, self._host = self._forgive, host_identity()
        interceptor.on_read = process_inputs().reads.note_segment_read
        interceptor.on_change = [self._on_write]
        if (control := self._session.checkpoints).enabled:
            written = WrittenInputs(inputs, launch.original().directory, control.directory)
            interceptor.on_change.append(written.note_write)
        for file, path in _open_for_appending():
            interceptor.watch(file, path)
        return interceptor

    def _current_writer(self) -> JournalWriter:
        if self._writer is None:
            self._writer = JournalWriter(self._save, self._host)
        return self._writer

    def _save(self, pages: Sequence[bytes], durable: bool) -> None:
        session = self._session
        if self._writer is not None and self._writer.full:
            self._on_full(TOO_MANY_OPERATIONS)
        if self._is_donor():
            # Its migration's target has taken over in mid-segment, and must find all that this worker did.
            with session.lock:
                session.lock.wait_for(lambda: not self._is_donor() or session.released)
        try:
            self._store.amend(pages, session.machine.step_count, durable=durable)
        except OSError as error:
            reason = f"its journal of file operations cannot be stored: {error}"
            session.checks.failed(self._check, reason, session.machine.step_count)

    def _is_donor(self) -> bool:
        generation = self._session.machine.generation
        return generation is not None and self._session.worker in generation.donors

    def _report(self, reason: str) -> None:
        report_inexact(self._session, reason)

    def _report_marker(self, path: str) -> None:
        reason = (
            f"the replacement could see {path}, which the lost rank had written since its last step, "
            "and may have skipped code because of that"
        )
        report_assumed(self._session, (), unverified=reason)

    def _report_thread(self, path: str) -> None:
        """Any thread. Renaming a temporary file is part of writing it, and this worker's checkpoints are its own."""
        spec = self._session.link.welcome.checkpoints
        is_own = spec is not None and paths.within(path, os.path.realpath(spec.directory))
        if not is_own and not is_temporary(path):
            self._report(f"a thread renames or removes {path}, which it may also have done in the lost rank")

    def _forgive(self, path: str) -> bool:
        """Let the rotation of numbered files find one missing after a resume, or the job would always fail there.

        No journal tells what the job did after its checkpoint.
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


def _open_for_appending() -> Iterator[tuple[Any, str]]:
    """Yield the outermost object and the path of each file that the setup or a restore has opened to append."""
    appended = {}
    logs = {handler.baseFilename for handler in live_file_handlers()}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # closed meanwhile
            path = os.readlink(f"/proc/self/fd/{descriptor}")
            appends = descriptor > 2 and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND
            if appends and path not in logs and interception.covers(path) and os.path.isfile(path):
                appended[descriptor] = path
    if not appended:
        return
    layers = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO)
    opened: list[Any] = [found for found in tracked_objects() if type(found) in layers]
    for file in sorted(opened, key=lambda file: layers.index(type(file))):
        with contextlib.suppress(OSError, ValueError, AttributeError):  # closed, or in memory
            if (name := appended.pop(file.fileno(), None)) is not None:
                yield file, name
