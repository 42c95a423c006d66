"""Gathers the facts about a rank's inputs on this node, for `decide_input`, and words its decisions."""

from __future__ import annotations

import os
import platform
import re
import sys
from typing import NamedTuple

from keepstep.core.worker.input_policy import (
    FileChange,
    InputDecision,
    InputFacts,
    InputGuesses,
    InputOutcome,
    decide_input,
)
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.inputs import start_checkpoints
from keepstep.transparent.sandbox.inputs.locations import FileOwner, has_tool_name, owner_of
from keepstep.transparent.sandbox.inputs.record import (
    KEYED,
    WHOLE,
    WITHOUT_SECRETS,
    InputFile,
    InputKind,
    InputRecord,
    is_code_or_settings,
    stamp_of,
)
from keepstep.transparent.sandbox.inputs.versions import FileVersions
from keepstep.wire.messages import kept_input_name
from keepstep.worker.process.errors.storage_errors import lacks_directory
from keepstep.worker.process.inputs.setup_inputs import holds_settings, recorded_name

_INSTALLED = re.compile(r"(?P<root>(.*/)?(site|dist)-packages)/(?P<within>.*)")


class InputFinding(NamedTuple):
    """One input, with what is known about it now."""

    name: str
    file: InputFile
    facts: InputFacts
    guesses: InputGuesses = InputGuesses()

    @property
    def decision(self) -> InputDecision:
        return decide_input(self.facts, self.guesses)

    @property
    def is_reported(self) -> bool:
        return self.decision.outcome is InputOutcome.REPORT

    @property
    def is_listed(self) -> bool:
        return self.decision.outcome in (InputOutcome.READ_AFRESH, InputOutcome.SUBSTITUTE)

    @property
    def is_kept(self) -> bool:
        """Whether the file is gone from its path, and a warm-up gets it from the agent."""
        return self.file.is_held and self.decision.outcome is InputOutcome.SUPPLY

    def describe(self) -> str:
        """Name the change. All the files of one library give the same text."""
        if self.file.kind is InputKind.LIBRARY and (installed := _INSTALLED.fullmatch(self.name)):
            library = installed["within"].partition("/")[0].partition(".")[0]
            return f"the library {library} in {installed['root']} has changed"
        reason = self.decision.reason
        if self.is_reported and self.file.samples == WITHOUT_SECRETS:
            reason = "is not stored because it holds a secret"
        text = f"the file {self.name} {self.facts.change.value}"
        return text if reason is None else f"{text}, and {reason}"


class InputCheck:
    """Answers for the files of `record`, by their names.

    Attributes:
        directory: The job's start directory.
        uses_kept_files: False in a resume, which reads the files as they are.
    """

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.uses_kept_files = True
        self._segments = os.path.dirname(os.environ.get("KEEPSTEP_PAGE", ""))
        self.record = InputRecord()
        self.versions = FileVersions(directory)
        self.rotations = start_checkpoints.Rotations()
        # By the part of its path within site-packages, since a node may have a library in another place.
        self._loaded_libraries: dict[str, str] = {}
        self._checkpoints: dict[str, InputFile] = {}

    def use(self, record: InputRecord) -> None:
        """Compare with `record` from now on. Nobody may change it."""
        self.record = record
        self._checkpoints = {
            name: file for name, file in record.files.items() if file.kind is InputKind.CHECKPOINT
        }
        self.rotations.read_files = list(map(self.path_of, self._checkpoints))

    def name_of(self, path: str) -> str:
        return recorded_name(path, self.directory)

    def path_of(self, name: str) -> str:
        """Return where this process has found a file, or would look for it."""
        path = os.path.join(self.directory, name)
        file = self.record.files.get(name)
        if file is None or file.kind is not InputKind.LIBRARY or path in self.versions.loaded:
            return path
        if (installed := _INSTALLED.fullmatch(path)) is None:
            return path
        if (within := installed["within"]) in self._loaded_libraries:
            return self._loaded_libraries[within]
        if paths.status(installed["root"]):
            return path
        return next(filter(stamp_of, (f"{folder}/{within}" for folder in sys.path)), path)

    def note_loaded(self, path: str, *, opens: bool = False) -> None:
        """Note that this process reads the real file at a normalized, absolute path. See `stamp_of`."""
        if path not in self.versions.loaded and (stamp := stamp_of(path, opens=opens)) is not None:
            self.versions.loaded[path] = stamp
            if installed := _INSTALLED.fullmatch(path):
                self._loaded_libraries[installed["within"]] = path

    def is_stored(self, file: InputFile) -> bool:
        """Return whether a warm-up can get the rank's version. A held file must stay connected to the real one."""
        can_serve = file.samples == WHOLE and file.kind is not InputKind.LIBRARY and not file.is_held
        return can_serve and file.digest in self.record.contents

    def kept_location(self, file: InputFile) -> str | None:
        """Return where to read the version of a held file, if this node's agent keeps it."""
        if not (file.is_held and self.uses_kept_files and self._segments):
            return None
        link = f"{self._segments}/{kept_input_name(*file.stamp)}"
        # A file server may have dropped the file although it is open, or /proc may deny the access.
        change = self.versions.change_of(link, file, may_grow=True)
        is_usable = change in (FileChange.NONE, FileChange.GROWN)
        return link if is_usable and stamp_of(link, opens=True) is not None else None

    def can_supply(self, file: InputFile) -> bool:
        """Return whether a warm-up on this node can get the rank's version of a file that has changed."""
        return self.is_stored(file) or self.kept_location(file) is not None

    def change_of(self, name: str, file: InputFile) -> FileChange:
        """Compare a file as it is now with `file`."""
        may_grow = file.kind is InputKind.DATA and not (is_code_or_settings(name) or self.is_stored(file))
        return self.versions.change_of(self.path_of(name), file, may_grow=may_grow)

    def for_next_read(self, name: str, file: InputFile) -> InputFinding:
        """Examine a file as it is now."""
        return self._finding(name, file, self.change_of(name, file))

    def for_this_process(self, name: str, file: InputFile) -> InputFinding:
        """Like `for_next_read`, but a version that this process has already read cannot be taken back."""
        change = self.change_of(name, file)
        if self.versions.has_read_other(self.path_of(name), file, change):
            return self._finding(name, file, FileChange.CHANGED, has_read_other=True)
        return self._finding(name, file, change)

    def _finding(
        self, name: str, file: InputFile, change: FileChange, *, has_read_other: bool = False
    ) -> InputFinding:
        if change is FileChange.NONE:
            return InputFinding(name, file, InputFacts(change))
        path = self.path_of(name)
        is_library = file.kind is InputKind.LIBRARY
        owner = FileOwner.INSTALLATION if is_library else owner_of(path, self.directory)
        has_lost_directory = False
        if change is not FileChange.MISSING:
            has_newer_checkpoint = self._is_saved_again(name, file)
        elif file.is_held and file.kind is not InputKind.CHECKPOINT:
            has_newer_checkpoint = False
        elif (successor := self.rotations.successor_of(path)) is not None:
            has_newer_checkpoint = stamp_of(successor) is not None
        else:
            has_newer_checkpoint = False
            has_lost_directory = (
                file.kind is InputKind.DATA and not holds_settings(name) and lacks_directory(path)
            )
        facts = InputFacts(
            change=change,
            can_supply=not has_read_other and self.can_supply(file),
            is_held=file.is_held,
            is_large=file.stamp.is_large,
            is_written_by_job=self.versions.is_written_by_job(file),
            is_system_file=owner is FileOwner.SYSTEM,
            is_in_library_cache=owner is FileOwner.LIBRARY_CACHE,
            is_imported_by_children=file.kind is InputKind.MODULE and self.record.spawns,
            has_lost_directory=has_lost_directory,
        )
        guesses = InputGuesses(
            has_newer_checkpoint=has_newer_checkpoint,
            decides_position=start_checkpoints.decides_position(name),
            is_volatile=file.samples == KEYED or (has_tool_name(name) and not (facts.is_large or is_library)),
            is_made_on_demand=file.is_generated,
            is_read_once=file.kind is InputKind.CHECKPOINT
            or (is_code_or_settings(name) and not facts.is_large),
        )
        return InputFinding(name, file, facts, guesses)

    def _is_saved_again(self, name: str, file: InputFile) -> bool:
        """Guess whether a changed file belongs to a checkpoint that was overwritten with a newer one."""
        if file.kind is not InputKind.DATA:
            return file.kind is InputKind.CHECKPOINT
        if file.is_held or not start_checkpoints.describes_checkpoint(name):
            return False
        return any(
            self.change_of(other, checkpoint) is FileChange.CHANGED
            for other, checkpoint in self._checkpoints.items()
            if os.path.dirname(other) == os.path.dirname(name)
        )

    def why_other_python(self) -> str | None:
        """Return how the interpreter differs from the rank's."""
        own = platform.python_version()
        return None if self.record.python in ("", own) else f"Python was {self.record.python} and is {own}"
