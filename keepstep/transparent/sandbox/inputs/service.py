"""The inputs of this process, and the changes between its roles.

A rank that starts the job records. A spare or a drill is supplied from the record, and a replacement then continues
it. A rank that resumes from a checkpoint does both: what it reads is the record of the new job.
"""

from __future__ import annotations

import functools
import os
import weakref
from collections.abc import Callable, Sequence
from typing import Any

from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.inputs import credentials, differences
from keepstep.transparent.sandbox.inputs.differences import InputDifferences, ResumedInputs
from keepstep.transparent.sandbox.inputs.held_files import paths_in_use
from keepstep.transparent.sandbox.inputs.imports import ModuleImports
from keepstep.transparent.sandbox.inputs.known import NOT_SHARED, KnownInputs
from keepstep.transparent.sandbox.inputs.locations import resolved
from keepstep.transparent.sandbox.inputs.reads import InputReads
from keepstep.transparent.sandbox.inputs.record import InputKind, InputRecord
from keepstep.transparent.sandbox.inputs.supply import InputSupply
from keepstep.worker.process.errors import storage_errors


class ProcessInputs:
    """Created in the job's start directory, before the script's first line.

    Attributes:
        supply: Set while the process warms up.
        differences: The result of `end_warm_up`.
        first_answers: Returns the `answers` of the history that a rank gives its agent.
        kept_paths: The former path of each file object or memory map that a restore has got from the agent.
    """

    def __init__(self) -> None:
        self.known = KnownInputs(os.getcwd())
        self.supply: InputSupply | None = None
        self.reads = InputReads(self.known, is_warming_up=lambda: self.supply is not None)
        self.imports = ModuleImports(self.known, self.reads, get_supply=lambda: self.supply)
        self.differences = InputDifferences()
        self.first_answers: Callable[[], str] = str
        self.kept_paths: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self._unconfirmed: Sequence[str] = ()  # of `differences.kept`
        credentials.digest_key()  # before the script can change the environment
        storage_errors.find_lost_directory = functools.partial(differences.lost_directory, self.known)

    def start_recording(self, started_ns: int) -> None:
        """Call in a rank that starts or resumes the job."""
        self.reads.start(started_ns)
        self.imports.watch()

    def stop(self) -> None:
        """Remove the patches, in a process that no spare will replace."""
        self.reads.stop()
        self.imports.stop()

    def start_supplying(self, scratch: str) -> None:
        """Call when the process enters the sandbox. `scratch` is a directory for the stored files that it opens."""
        self.supply = InputSupply(self.known, scratch)
        self.known.check.versions.opens_files = True
        self.imports.watch()

    def stop_supplying(self) -> None:
        """Let the script read the real files. It still imports the modules that its rank has imported."""
        self.supply = None
        self.known.check.versions.opens_files = False

    def load(self, history: History) -> None:
        """Take on the record in a rank's history."""
        self.known.load(history)
        if self.supply is not None:
            self.supply.load(history)
            self.imports.supplies_modules = self.supply.hides_edits

    def end_warm_up(self, rank: int, held_page: bytes) -> InputDifferences:
        """End the supply, and check all inputs. `held_page` is that of the snapshot that is about to be restored."""
        known = self.known
        if rank == 0:
            known.shared = known.own
        elif known.fetch_shared() is not None:
            known.refresh_check()
        self.supply = None  # the check must see the real files
        found = InputDifferences()
        try:
            known.find_loaded_code()
            found = differences.after_warm_up(known, held_page)
            self.reads.held.take_over(held_page, found.kept, known.own.files)
        except Exception as error:
            known.note_error(error)
        unchecked = [NOT_SHARED] if known.shared is None else []
        self.differences = found._replace(reported=[*found.reported, *unchecked, *known.problems])
        self._unconfirmed = found.kept
        return self.differences

    def held_location(self, path: str) -> str:
        """Return where a restore opens a file that the snapshot's rank has only read, by the name `path`."""
        check = self.known.check
        name = check.name_of(os.path.abspath(path))
        file = self.reads.held.current.get(name)
        if file is None or not check.for_next_read(name, file).is_kept:
            return path
        return check.kept_location(file) or path

    def note_restored(self, holder: object, path: str, location: str) -> None:
        """Note that a restore has opened `holder` at a `held_location`. A capture could not tell from its path."""
        if location != path:
            self.kept_paths[holder] = path
            self.reads.note_held(holder, path, location)

    def why_new_version_is_read(self) -> str | None:
        """Name a kept file that has been opened by its path all the same. Call once a takeover has repeated its step.

        Only Python's objects and the setup's calls get the kept version. Native code and loader workers do not.
        """
        names, self._unconfirmed = self._unconfirmed, ()
        in_use = paths_in_use() if names else set()
        for name in names:
            if resolved(self.known.check.path_of(name)) in in_use:
                return f"the file {name} has changed, and the replacement has opened the new one"
        return None

    def prepare_resume(self, shared: InputRecord, *, applies_changes: bool) -> None:
        """Supply only what is gone. Call it before `load`, with the saved record of rank 0."""
        assert self.supply is not None
        self.known.shared = shared
        self.known.check.uses_kept_files = False
        self.supply.hides_edits = False
        self.supply.hides_removals = not applies_changes

    def data_files(self) -> list[str]:
        """Return the names of the data files that the rank's setup has read."""
        return [name for name, file in self.known.own.files.copy().items() if file.kind is InputKind.DATA]

    def end_resume(self, held_page: bytes) -> ResumedInputs:
        """Make what the warm-up has read the rank's record, and return how it differs from the saved one."""
        check = self.known.check
        for name, file in self.known.own.files.items():
            if file.kind is InputKind.CHECKPOINT and check.rotations.successor_of(check.path_of(name)):
                self.reads.note_stand_in(check.path_of(name))  # the warm-up may only have listed it
        resumed = differences.after_resume(self.known, held_page)
        self.reads.end_setup()
        check.uses_kept_files = True
        return resumed


@functools.cache
def process_inputs() -> ProcessInputs:
    """Return the inputs of this process. A fork server must not call this."""
    return ProcessInputs()
