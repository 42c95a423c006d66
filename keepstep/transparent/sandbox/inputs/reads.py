"""Passes what this process reads and holds to its rank's record, in the setup and during training."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Callable, Iterator

from keepstep.transparent.sandbox.inputs.held_files import HeldFiles
from keepstep.transparent.sandbox.inputs.known import KnownInputs
from keepstep.transparent.sandbox.inputs.record import InputFile, InputRecord
from keepstep.transparent.sandbox.inputs.recording import MAX_FILES, InputRecording
from keepstep.worker.process.inputs.setup_inputs import is_in_secrets
from keepstep.worker.process.inputs.setup_recorder import SetupListener, setup_recorder

_SPAWNERS = ("multiprocessing.popen_spawn_posix", "multiprocessing.popen_forkserver")
_MAX_LOADED_FILES = 100_000


class InputReads(SetupListener):
    """Any thread may call it. Forked children record nothing.

    Attributes:
        recording: Set while the process is a rank, or resumes. Otherwise only the stamps of its reads are kept.
    """

    def __init__(self, known: KnownInputs, is_warming_up: Callable[[], bool]) -> None:
        self.recording: InputRecording | None = None
        self.held = HeldFiles(known.check.directory, self._examine_held)
        self.is_in_setup = True
        self._known = known
        self._is_warming_up = is_warming_up
        self._pid = os.getpid()
        self._segment_reads: dict[str, None] = {}
        self._busy_threads: set[int] = set()

    @contextlib.contextmanager
    def _recording_now(self) -> Iterator[InputRecording | None]:
        """Yield the recording, unless the caller is a child process or the recording's own code."""
        thread = threading.get_ident()
        if thread in self._busy_threads or os.getpid() != self._pid:
            yield None
            return
        self._busy_threads.add(thread)
        try:
            yield self.recording
        except Exception as error:
            self._known.note_error(error)
        finally:
            self._busy_threads.discard(thread)

    def start(self, started_ns: int) -> None:
        """Begin a new record. In the sandbox, the view reports the reads, because only it knows the stand-ins."""
        self.recording = InputRecording(InputRecord(), self._known.check.directory, started_ns)
        if not self._is_warming_up():
            setup_recorder().attach(self)

    def continue_record(self, started_ns: int) -> None:
        """Call in a replacement, once it has left the sandbox."""
        self.is_in_setup = False
        self.recording = InputRecording(self._known.own, self._known.check.directory, started_ns)

    def stop(self) -> None:
        super().stop()
        self.recording = None

    def opened(self, path: str, *, writes: bool, descriptor: int | None = None) -> None:
        if not writes:
            self.note_read(path)
            return
        with self._recording_now() as recording:
            if recording is not None:
                recording.note_write(path)

    def note_read(self, path: str, *, is_later: bool = False, module: str | None = None) -> None:
        """Note that the script reads the real file at an absolute path, or imports it as `module`."""
        check = self._known.check
        with self._recording_now() as recording:
            if recording is not None:
                recording.note_read(path, is_later=is_later)
                if module is not None and (name := check.name_of(path)) in recording.record.files:
                    recording.record.modules.setdefault(module, name)
            elif check.name_of(path) in self._known.stand_ins:
                return  # only the first version counts, and the rank has read later ones afresh too
            elif module is not None or len(check.versions.loaded) < _MAX_LOADED_FILES:
                check.note_loaded(path, opens=check.versions.opens_files)

    def note_stand_in(self, path: str) -> None:
        """Keep the saved version of a file in the record of a resume, which has read a stand-in for it."""
        check = self._known.check
        name = check.name_of(path)
        if self.recording is not None and (file := check.record.files.get(name)) is not None:
            self.recording.add(name, file)
            if file.digest in check.record.contents and not is_in_secrets(path, check.directory):
                self.recording.record.contents[file.digest] = check.record.contents[file.digest]

    def end_setup(self) -> None:
        """Call at the first commit point, or at the end of a resume's warm-up. Later calls do nothing."""
        if not self.is_in_setup:
            return
        self.is_in_setup = False
        setup_recorder().detach(self)
        known = self._known
        with self._recording_now() as recording:
            if recording is None:
                return
            files = recording.record.files
            # A resume reads files that were edited or copied since the first job, and which are inputs all the same.
            for name in files.keys() & known.own.files.keys():
                saved = known.own.files[name]
                files[name] = files[name]._replace(is_generated=saved.is_generated, is_later=saved.is_later)
            recording.note_held(self.held.scan(with_children=False))
            for name, file in files.copy().items():
                known.check.versions.loaded[known.check.path_of(name)] = file.stamp
            known.own = recording.record
            known.shared = None

    def note_segment_read(self, given: object) -> None:
        """Note a file that the script opens during training. It matters only if the segment becomes a waypoint."""
        if len(self._segment_reads) <= MAX_FILES and isinstance(given, str | os.PathLike):
            self._segment_reads[os.fsdecode(given)] = None

    def end_segment(self, *, is_waypoint: bool) -> None:
        """Call at each commit point after the first. Warm-ups run the segment of a waypoint too."""
        reads = self._segment_reads
        self._segment_reads = {}
        if is_waypoint:
            with self._recording_now() as recording:
                if recording is not None:
                    for path in map(os.path.abspath, reads.copy()):
                        recording.note_read(path, is_later=True)

    def note_held(self, holder: object, name: str | bytes, location: str, *, writes: bool = False) -> None:
        """Note a file object or a memory map that a restore would open again by its name."""
        if not self._is_warming_up():
            with self._recording_now() as recording:
                if recording is not None:
                    self.held.note_object(holder, os.path.abspath(os.fsdecode(name)), location, writes=writes)

    def _examine_held(self, path: str, location: str) -> InputFile | None:
        return None if self.recording is None else self.recording.examine_held(path, location)

    def record_libraries(self) -> None:
        """Add the libraries that rank 0 has not recorded, and drop the contents that it holds."""
        check = self._known.check
        shared = self._known.shared
        with self._recording_now() as recording:
            if recording is None or shared is None:
                return
            record = recording.record
            code = {check.name_of(path): path for path in self._known.find_loaded_code()}
            for name in code.keys() - record.files.keys() - shared.files.keys():
                if (stamp := check.versions.loaded.get(code[name])) is not None:
                    recording.note_library(code[name], stamp)
            if shared is not record:
                recording.rely_on(shared)
            if not record.spawns and any(name in sys.modules for name in _SPAWNERS):
                record.spawns = True
                recording.version += 1
