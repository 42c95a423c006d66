"""The records that this process knows, which its recording, its supply and its imports share."""

from __future__ import annotations

import dataclasses
import os
import sys
from types import ModuleType

from keepstep.system.code_origin import CodeOrigin, is_runtime_code, origin_of
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.inputs.comparison import InputCheck, InputFinding
from keepstep.transparent.sandbox.inputs.held_files import ProcessFiles
from keepstep.transparent.sandbox.inputs.locations import FileOwner, owner_of
from keepstep.transparent.sandbox.inputs.record import InputRecord
from keepstep.transparent.sandbox.inputs.sharing import SharedHistories

NOT_SHARED = "the libraries could not be compared, because no agent has the record of rank 0's inputs"


class KnownInputs:
    """Any thread may use it.

    Attributes:
        own: The record of this process's rank. A spare uses that of rank 0 until it has a rank.
        shared: The record of rank 0, once it is known.
        stand_ins: By name, the inputs in whose place this process has read another file.
        problems: What this process has found that no record can express.
        is_published: Whether the agents have the record of its rank.
    """

    def __init__(self, directory: str) -> None:
        self.check = InputCheck(directory)
        self.histories = SharedHistories()
        self.own = InputRecord()
        self.shared: InputRecord | None = None
        self.stand_ins: dict[str, InputFinding] = {}
        self.problems: dict[str, None] = {}
        self.is_published = False
        self._last_text = ""
        self._last_record = InputRecord()
        self._examined_code: set[str] = set()
        self._loaded_code: set[str] = set()

    def note_error(self, error: Exception) -> None:
        """Report a failure of Keepstep's own, which must not reach the script."""
        self.problems[f"the script's inputs could not all be checked ({type(error).__name__})"] = None

    def load(self, history: History) -> None:
        """Take on the record in a rank's history."""
        self.own = self._decoded(history)
        self.use_times_of(history)
        self.refresh_check()

    def use_times_of(self, history: History) -> None:
        self.check.versions.started_ns = history.started_ns
        self.check.rotations.since_ns = history.first_commit_ns or 0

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

    def find_loaded_code(self) -> set[str]:
        """Note the code that was loaded without the source loader or before the patches, and return all paths."""
        check = self.check
        found = {  # other shared libraries belong to the machine
            path
            for path in ProcessFiles(os.getpid()).code
            if origin_of(path) is CodeOrigin.INSTALLED
            or (check.directory != "/" and paths.within(path, check.directory))
        }
        for module in sys.modules.copy().values():
            if issubclass(type(module), ModuleType):
                file = ModuleType.__getattribute__(module, "__dict__").get("__file__")
                if type(file) is str and file.startswith("/"):
                    found.add(file)
        for path in map(os.path.normpath, found - self._examined_code):
            if is_runtime_code(path) or check.name_of(path) in self.stand_ins:
                continue
            if origin_of(path) is not CodeOrigin.SCRIPT or owner_of(path, check.directory) is FileOwner.USER:
                check.note_loaded(path)
                self._loaded_code.add(path)
        self._examined_code |= found
        return self._loaded_code.copy()
