"""The inputs of this process, in each of its roles.

A rank that starts the job records. A spare or a drill is supplied from the record, and a replacement then continues
it. A rank that resumes from a checkpoint does both: what it reads is the record of the new job.
"""

from __future__ import annotations

import builtins
import contextlib
import dataclasses
import functools
import json
import os
import sys
import threading
from collections.abc import Iterator
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NamedTuple

from keepstep.core.state.launch import MODEL_AWARE
from keepstep.inputs.code_origin import CodeOrigin, origin_of
from keepstep.patching.patches import Patches
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.inputs import imports
from keepstep.transparent.sandbox.inputs.comparison import InputCheck, InputState, describe
from keepstep.transparent.sandbox.inputs.held_files import HeldFiles, ProcessFiles
from keepstep.transparent.sandbox.inputs.record import (
    MAX_STORED_FILE_BYTES,
    InputFile,
    InputKind,
    InputRecord,
    decode_files,
    stamp_of,
    unpack,
)
from keepstep.transparent.sandbox.inputs.recording import MAX_FILES, InputRecording, is_input
from keepstep.transparent.sandbox.inputs.sharing import SharedHistories
from keepstep.transparent.sandbox.inputs.supply import InputSupply
from keepstep.worker.process import mode, storage_errors
from keepstep.worker.process.setup_inputs import holds_settings

NOT_SHARED = "the libraries could not be compared, because no agent has the record of rank 0's inputs"
_SPAWNERS = ("multiprocessing.popen_spawn_posix", "multiprocessing.popen_forkserver")
_MAX_LOADED_FILES = 100_000


class ResumedInputs(NamedTuple):
    """The names of the configuration files that a resume took from its checkpoint, and the changes of large files."""

    removed_settings: list[str]
    data_changes: list[str]


class ProcessInputs:
    """Created in the job's start directory, before the script's first line. Forked children record nothing.

    Attributes:
        own: The record of this process's rank. A spare uses that of rank 0 until it has a rank.
        shared: The record of rank 0, once it is known.
        supply: Set while the process warms up.
        recording: Set while it is a rank, or resumes.
        problems: What this process has found that no record can express.
        is_published: Whether the agents have the record of its rank.
        supplied_texts: By path, the modules that it runs in another version than their files have.
    """

    def __init__(self) -> None:
        self.check = InputCheck(os.getcwd())
        self.histories = SharedHistories()
        self.held = HeldFiles(self.check.directory, self._examine_held)
        self.own = InputRecord()
        self.shared: InputRecord | None = None
        self.supply: InputSupply | None = None
        self.recording: InputRecording | None = None
        self.problems: dict[str, None] = {}
        self.is_published = False
        self.supplied_texts: dict[str, bytes] = {}
        self._pid = os.getpid()
        self._last_text = ""
        self._last_record = InputRecord()
        self._is_in_setup = True
        self._supplies_modules = False
        self._imported: set[str] = set()
        self._examined_code: set[str] = set()
        self._segment_reads: dict[str, None] = {}
        self._busy_threads: set[int] = set()
        self._file_patches = Patches()
        self._import_patches: Patches | None = None
        storage_errors.find_lost_directory = self._find_lost_directory

    def _find_lost_directory(self) -> str | None:
        """Return a data directory that has gone since the rank read from it, as in a storage outage."""
        check = self.check
        one_per_directory = {
            # Data may have the format of a checkpoint.
            os.path.dirname(name): (name, file._replace(kind=InputKind.DATA))
            for name, file in self.own.files.copy().items()
            if file.kind in (InputKind.DATA, InputKind.CHECKPOINT)
            and not (file.is_generated or holds_settings(name))
        }
        for name, file in one_per_directory.values():
            path = check.path_of(name)
            if check.has_lost_directory(name, file) and check.successor_of(path) is None:
                return os.path.dirname(path)
        return None

    def note_error(self, error: Exception) -> None:
        """Report a failure of Keepstep's own, which must not reach the script."""
        self.problems[f"the script's inputs could not all be checked ({type(error).__name__})"] = None

    @contextlib.contextmanager
    def _recording_now(self) -> Iterator[InputRecording | None]:
        """Yield the recording, unless the caller is a child process or the recording's own code."""
        thread = threading.get_ident()
        if thread in self._busy_threads or os.getpid() != self._pid:
            yield None
            return
        self._busy_threads.add(thread)
        try:
            if mode.chosen() == MODEL_AWARE:
                self.stop()
            yield self.recording
        except Exception as error:
            self.note_error(error)
        finally:
            self._busy_threads.discard(thread)

    def _watch_imports(self) -> None:
        if self._import_patches is None:
            self._import_patches = Patches(on_error=self.note_error)
            imports.install(self, self._import_patches)

    def stop(self) -> None:
        """Remove the patches, in a process that no spare will replace."""
        self.recording = None
        self._file_patches.remove()
        if self._import_patches is not None:
            self._import_patches.remove()

    # ---- recording ------------------------------------------------------------------------------

    def start_recording(self, started_ns: int) -> None:
        """Record from now on. In the sandbox, the view reports the reads."""
        self.recording = InputRecording(InputRecord(), self.check.directory, started_ns)
        self._watch_imports()
        if self.supply is None:
            self._file_patches.function(builtins, "open", self._open)
            self._file_patches.spread()

    def _open(self, original: Any, /, file: Any, *args: Any, **kwargs: Any) -> Any:
        opened = original(file, *args, **kwargs)
        self.note_open(file, writes=opened.writable())
        return opened

    def note_open(self, given: object, *, writes: bool) -> None:
        """Note that the setup opens a real file."""
        if not isinstance(given, str | bytes | os.PathLike):
            return
        with self._recording_now() as recording:
            path = os.path.abspath(os.fsdecode(given))
            if "-packages/" in path or path.startswith(("/proc/", "/sys/")):
                return
            if recording is None:
                if len(self.check.loaded) < _MAX_LOADED_FILES and not writes:
                    self.check.note_loaded(path)
            elif writes:
                recording.note_write(path)
            else:
                is_later = self.supply is not None and not self.supply.is_in_setup
                recording.note_read(path, self.check.real(path), is_later=is_later)

    def note_stand_in(self, path: str) -> None:
        """Note that the warm-up reads a stand-in for `path`."""
        name = self.check.name_of(path)
        self.check.loaded.setdefault(name, None)
        saved = self.check.record
        if self.recording is not None and (file := saved.files.get(name)) is not None:
            self.recording.add(name, file)
            if file.digest in saved.contents:
                self.recording.record.contents[file.digest] = saved.contents[file.digest]

    def end_setup(self) -> None:
        """Call at the first commit point, or at the end of a resume's warm-up. Later calls do nothing."""
        if not self._is_in_setup:
            return
        self._is_in_setup = False
        self._file_patches.remove()
        with self._recording_now() as recording:
            if recording is None:
                return
            files = recording.record.files
            # A resume reads files that were edited or copied since the first job, and which are inputs all the same.
            for name in files.keys() & self.own.files.keys():
                saved = self.own.files[name]
                files[name] = files[name]._replace(is_generated=saved.is_generated, is_later=saved.is_later)
            recording.note_held(self.held.scan(with_children=False))
            for name, file in files.copy().items():
                self.check.loaded[name] = file.stamp
            self.own = recording.record
            self.shared = None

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
                for path in map(os.path.abspath, reads.copy()):
                    if recording is not None:
                        recording.note_read(path, path, is_later=True)

    def note_held(self, holder: object, name: str | bytes, location: str) -> None:
        """Note a file object or a memory map that a restore would open again by its name."""
        if self.supply is None:
            with self._recording_now() as recording:
                if recording is not None:
                    self.held.note_object(holder, os.path.abspath(os.fsdecode(name)), location)

    def _examine_held(self, path: str, location: str) -> InputFile | None:
        if self.recording is None:
            return None
        if self.supply is not None:  # an overlay gives a file another identity
            location = self.check.real(path)
        return self.recording.examine_held(path, location)

    def note_libraries(self) -> None:
        """Look for code that was loaded without the import system's source loader, or before the patches."""
        found = ProcessFiles(os.getpid()).code
        found = {path for path in found if "-packages/" in path}  # the others belong to the machine
        for module in sys.modules.copy().values():
            if issubclass(type(module), ModuleType):
                path = ModuleType.__getattribute__(module, "__dict__").get("__file__")
                if type(path) is str and path.startswith("/"):
                    found.add(path)
        for path in found - self._examined_code:
            if (
                "-packages/" in path
                or origin_of(path) is CodeOrigin.INSTALLED
                or is_input(path, self.check.directory)
            ):
                self.check.note_loaded(path)
        self._examined_code |= found

    def record_libraries(self) -> None:
        """Add the libraries that rank 0 has not recorded, and drop the contents that it holds."""
        with self._recording_now() as recording:
            if recording is None or self.shared is None:
                return
            self.note_libraries()
            record = recording.record
            code = set(map(self.check.name_of, self._examined_code.copy()))
            for name in code - record.files.keys() - self.shared.files.keys():
                if (stamp := self.check.loaded.get(name)) is not None:
                    recording.note_library(self.check.path_of(name), stamp)
            if self.shared is not record:
                recording.rely_on(self.shared)
            if not record.spawns and any(name in sys.modules for name in _SPAWNERS):
                record.spawns = True
                recording.version += 1

    # ---- warming up -----------------------------------------------------------------------------

    def start_supplying(self, supply: InputSupply) -> None:
        """Call when the process enters the sandbox."""
        self.supply = supply
        self._watch_imports()

    def prepare_resume(self, shared: InputRecord, *, applies_changes: bool) -> None:
        """Supply only what is gone. Call it before `load`, with the saved record of rank 0."""
        assert self.supply is not None
        self.shared = shared
        self.supply.hides_edits = False
        self.supply.hides_removals = not applies_changes

    def end_resume(self, held_page: bytes) -> ResumedInputs:
        """Make what the warm-up has read the rank's record, and return how it differs from the saved one."""
        check = self.check
        removed = []
        changed = []
        for name, file in (decode_files(json.loads(held_page)) | self.own.files).items():
            if file.kind is InputKind.CHECKPOINT and check.successor_of(check.path_of(name)) is not None:
                self.note_stand_in(check.path_of(name))  # the warm-up may only have listed it
            if file.kind is not InputKind.DATA:
                continue  # a resume has its own rules for code
            state = check.state_of(name, file)
            is_bulk = file.is_held or file.stamp.size_bytes > MAX_STORED_FILE_BYTES
            if state is InputState.MISSING and holds_settings(name) and name in check.loaded:
                if check.successor_of(check.path_of(name)) is None:
                    removed.append(name)
            elif state is InputState.CHANGED and is_bulk and not check.is_saved_again(name, file):
                changed.append(describe(name, state))
        self.end_setup()
        return ResumedInputs(removed_settings=removed, data_changes=changed)

    def load(self, history: History) -> None:
        """Take on the record in a rank's history."""
        self.own = self._decoded(history)
        self.check.first_commit_ns = history.first_commit_ns or 0
        self.refresh_check()
        if self.supply is not None:
            self.supply.load(history)
            self._supplies_modules = self.supply.hides_edits

    def _decoded(self, history: History) -> InputRecord:
        """A replacement usually finds the same record in its snapshot that it has fetched before."""
        if history.inputs != self._last_text:
            self._last_text = history.inputs
            self._last_record = InputRecord.decode(history.inputs)
        return self._last_record

    def refresh_check(self) -> None:
        """Compare with the record as it is now."""
        own = dataclasses.replace(self.own, files=self.own.files.copy(), contents=self.own.contents.copy())
        self.check.use(own if self.shared is None else own.completed_by(self.shared))

    def fetch_shared(self) -> History | None:
        """Ask the agents for the record of rank 0, unless it is known. Returns its history if it has just arrived."""
        if self.shared is not None or (history := self.histories.fetch(0)) is None:
            return None
        self.shared = self._decoded(history)
        return history

    def why_outdated(self, *, was_supplied: bool) -> str | None:
        """Return what this spare has read in another version than a new spare would.

        Args:
            was_supplied: Whether it had a record from its first line on. Then only a change that was undone counts.
        """
        self.note_libraries()
        check = self.check
        for name, file in check.record.files.items():
            if check.loaded.get(name, file.stamp) == file.stamp or not check.has_read_other(name, file):
                continue
            if check.state_of(name, file) is InputState.SAME or (check.is_stored(file) and not was_supplied):
                return f"it has read another version of {name} than the ranks"
        return None

    def differences(self, held_page: bytes) -> list[str]:
        """Name the inputs that this warm-up has not got as the rank did. `held_page` is that of its snapshot."""
        found = []
        with self._recording_now():
            self.note_libraries()
            found = self.check.differences()
            for name, file in decode_files(json.loads(held_page)).items():
                # The rank may have closed and removed a file since. If the restore needs it, that fails.
                if self.check.state_of(name, file) is InputState.CHANGED:
                    found.append(describe(name, InputState.CHANGED))
        if self.shared is None:
            found.append(NOT_SHARED)
        return list(dict.fromkeys([*found, *self.problems]))

    def continue_recording(self, started_ns: int) -> None:
        """Call in a replacement, once it has left the sandbox."""
        self._is_in_setup = False
        self.recording = InputRecording(self.own, self.check.directory, started_ns)

    # ---- the `ModuleSource` ---------------------------------------------------------------------

    def module_loads(self, module: str, path: str) -> bytes | None:
        """Record a module, or return the rank's text if its file has changed."""
        check = self.check
        if (origin := origin_of(path)) is not CodeOrigin.SCRIPT:
            if origin is CodeOrigin.INSTALLED:
                check.note_loaded(path)
            return None
        name = check.name_of(path)
        is_reload = name in self._imported and (self.supply is None or not self.supply.is_in_setup)
        self._imported.add(name)
        file = self.own.files.get(name) or self._moved_module(module)
        if file is not None and check.state_of(name, file) is not InputState.SAME:
            if is_reload:
                self.problems[f"the script has loaded {name} again after it was edited"] = None
            elif self._supplies_modules and check.is_stored(file):
                check.loaded.setdefault(name, None)
                self.supplied_texts[path] = unpack(check.record.contents[file.digest])
                return self.supplied_texts[path]
        with self._recording_now() as recording:
            if recording is None:
                check.note_loaded(path)
            else:
                recording.note_read(path, check.real(path))
                if name in recording.record.files:
                    recording.record.modules.setdefault(module, name)
        return None

    def _moved_module(self, module: str) -> InputFile | None:
        """Return the rank's version of a module that the warm-up finds elsewhere, as behind a link that has changed."""
        file = self.own.files.get(self.own.modules.get(module, ""))
        return None if file is None or file.is_generated or self.supply is None else file

    def module_searched(self, module: str, spec: ModuleSpec | None) -> ModuleSpec | None:
        """Let a warm-up find the modules that the rank's setup has found, and miss those that it has missed."""
        if self.recording is not None and self._is_in_setup:
            missing = self.recording.record.missing_modules
            if spec is not None:
                missing.discard(module)
            elif len(missing) < MAX_FILES:
                missing.add(module)
        if not self._supplies_modules:
            return spec
        if module in self.own.missing_modules and self.supply is not None and self.supply.is_in_setup:
            return None
        # A package that was removed often leaves a directory with its bytecode, which looks like a namespace.
        if spec is not None and (spec.origin is not None or module not in self.own.modules):
            return spec
        gone = {
            other: name
            for other, name in self.own.modules.copy().items()
            if f"{other}.".startswith(f"{module}.") and self._is_gone(name)
        }
        return imports.spec_of_recorded(module, gone, self.check.directory) or spec

    def _is_gone(self, name: str) -> bool:
        file = self.own.files.get(name)
        if file is None or file.kind is not InputKind.MODULE or not self.check.is_stored(file):
            return False
        return self.check.state_of(name, file) is InputState.MISSING


def edited_module(before_ns: int) -> str | None:
    """Return the file of one of the user's modules that was edited after rank 0 imported it, and before a time."""
    if (history := SharedHistories().fetch(0)) is None:
        return None
    check = InputCheck(os.getcwd())
    for name, file in InputRecord.decode(history.inputs).files.items():
        if file.kind is InputKind.MODULE and check.state_of(name, file) is InputState.CHANGED:
            stamp = stamp_of(check.path_of(name))
            if stamp is not None and stamp.modified_ns < before_ns:
                return name
    return None


@functools.cache
def process_inputs() -> ProcessInputs:
    """Return the inputs of this process. A fork server must not call this."""
    return ProcessInputs()
