"""Compare the inputs of a resuming rank's setup with the saved ones. Must not import torch.

The sandbox hides what was created while a job ran, and an editor saves a file by creating a new one. So the
configuration files are exempted here.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePath

from keepstep.core.worker.input_policy import FileChange, InputOutcome
from keepstep.inputs.cache_paths import is_cache
from keepstep.transparent.checkpointing.identity import ScriptIdentity, newly_named_files
from keepstep.transparent.journal.written_inputs import mark_of
from keepstep.transparent.process.launch import Invocation
from keepstep.transparent.sandbox.history import History, agent_start_ns, name_key, path_key
from keepstep.transparent.sandbox.inputs.comparison import InputFinding
from keepstep.transparent.sandbox.inputs.differences import after_resume
from keepstep.transparent.sandbox.inputs.known import KnownInputs
from keepstep.transparent.sandbox.inputs.record import InputKind, unpack
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.worker.process.inputs import input_recorder, setup_inputs
from keepstep.worker.process.inputs.job_times import JobTimes
from keepstep.worker.process.inputs.resume_check import ResumeCheck
from keepstep.worker.process.inputs.setup_inputs import GENERATED, InputChange, InputChangeKind, SetupInputs

_MAX_ENTRIES = 2000  # of each directory that is searched for new configuration files


class InputComparison:
    """Create it before entering the sandbox, call `compare` at the warm-up's first commit point, and `finish` last.

    Args:
        saved: The identity in the checkpoint.
        history: The sandbox's file history.
        checkpoints: The checkpoint directory.
        applies: Whether the changes take effect.
        is_rollback: Whether this job has saved the checkpoint.

    Attributes:
        history: The history to load instead, which shows the inputs as they are now.
        by_user: The changes that the user has made, once `compare` has found them.
    """

    def __init__(
        self,
        saved: ScriptIdentity,
        invocation: Invocation,
        history: bytes,
        *,
        checkpoints: Path,
        applies: bool,
        is_rollback: bool,
    ) -> None:
        self._identity, self._directory, self._applies = saved, invocation.directory, applies
        self._saved = SetupInputs.decode(saved.inputs.encode()) if saved.inputs else self._from_identity()
        self._invocation = invocation
        self._checkpoints = checkpoints
        self._times = JobTimes.read(checkpoints)
        self._check = ResumeCheck(
            self._directory,
            self._times,
            launched_ns=agent_start_ns(),
            is_rollback=is_rollback,
            is_own=self._is_own,
        )
        self.by_user: list[InputChange] = []
        self._data_changes: list[InputChange] | None = None
        self._of_launch: set[str] = set()  # data files that differ only in details of the launch
        self._generated: set[str] = set()  # data of which the saved version came from a job
        before = self._before = History.decode(history)
        visible = [self._path(name) for name, digest in self._saved.files.items() if digest != GENERATED]
        added = self._added_beside(visible, before)
        self._hidden = [
            path for path in added if not applies and name_key(path, self._directory) in before.missed
        ]
        self._own_names: set[str] = set()
        self._named: list[str] = []  # by new arguments, or by a generated script
        if applies:
            words = [word for word in invocation.command[3:] if self._is_new(word)]
            self._named = list(filter(os.path.exists, map(self._path, setup_inputs.named_paths(words))))
            self._named += newly_named_files(saved, self._path(invocation.command[2]))
            visible += [*added, *self._named]
        real = [PurePath(os.path.realpath(path)) for path in visible]
        self.history = dataclasses.replace(
            before,
            found=before.found | {name_key(path, self._directory) for path in visible},
            preceding=before.preceding
            | {path_key(str(part)) for path in real for part in (path, *path.parents)},
        ).encode()

    def _from_identity(self) -> SetupInputs:
        """Return what release 0.2.0 has recorded."""
        digests = {self._name(name): digest for name, digest in self._identity.configuration.items()}
        return SetupInputs(arguments=setup_inputs.conceal_arguments(self._identity.arguments), files=digests)

    def _is_new(self, word: str) -> bool:
        return setup_inputs.conceal_arguments([word])[0] not in self._saved.arguments

    def _path(self, name: str) -> str:
        return os.path.normpath(os.path.join(self._directory, name))

    def _name(self, path: str) -> str:
        return setup_inputs.recorded_name(path, self._directory)

    def _added_beside(self, known: list[str], history: History) -> list[str]:
        """Return the other configuration files in the same directories that are newer than the first setup."""
        added = []
        for folder in {self._directory, *map(os.path.dirname, filter(setup_inputs.holds_settings, known))}:
            with contextlib.suppress(OSError), os.scandir(folder) as entries:
                for entry in itertools.islice(entries, _MAX_ENTRIES):
                    if (
                        setup_inputs.holds_settings(entry.name)
                        and self._name(entry.path) not in self._saved.files
                        and entry.is_file()
                        and entry.stat().st_ctime_ns > (history.first_commit_ns or 0)
                    ):
                        added.append(entry.path)
        return sorted(added)

    def compare(self, known: KnownInputs, held_page: bytes) -> None:
        """Find the user's changes, once. `held_page` is that of the snapshot."""
        if self._data_changes is None:
            found = list(self._changed_data(known, held_page))
            self._of_launch = {change.name for change in found if change.is_incidental}
            self._data_changes = self._check.made_by_user(found)
            self.by_user = [*self._check.made_by_user(self._changed_settings()[0]), *self._data_changes]

    def _changed_data(self, known: KnownInputs, held_page: bytes) -> Iterator[InputChange]:
        """Yield the changed files that `SetupInputs` lacks. Credentials, caches and checkpoints are left out."""
        resumed = after_resume(known, held_page)
        for finding in resumed.data_changes:
            if finding.is_reported:
                if finding.facts.is_written_by_job:
                    self._generated.add(finding.name)
                yield InputChange(finding.describe(), InputChangeKind.HELD_DATA, finding.name)
        for finding in resumed.other_changes:
            is_data = finding.file.kind is InputKind.DATA and finding.facts.change is FileChange.CHANGED
            is_needed = finding.decision.outcome in (InputOutcome.SUPPLY, InputOutcome.REPORT)
            if is_data and is_needed and finding.name not in self._saved.files:
                text = setup_inputs.file_change(finding.name)
                yield InputChange(
                    text, InputChangeKind.EDITED, finding.name, self._is_incidental(finding, known)
                )

    def _is_incidental(self, finding: InputFinding, known: KnownInputs) -> bool:
        """Compare a small file with its stored text."""
        if (packed := known.check.record.contents.get(finding.file.digest)) is None:
            return False
        with (
            contextlib.suppress(OSError, UnicodeDecodeError),
            files.open(self._path(finding.name), "rb") as file,
        ):
            text = file.read(setup_inputs.MAX_FILE_BYTES + 1).decode()
            return input_recorder.launch_details().explain(unpack(packed).decode(), text)
        return False

    def _is_own(self, name: str, modified_ns: int) -> bool | None:
        """Return whether a job has written a file, or None if only the time can tell."""
        if self._before.started_ns <= modified_ns < (self._before.first_commit_ns or 0):
            return True
        was_idle = self._times.was_idle(modified_ns)
        if self._is_marked(name):  # its copy on a new node has a new time
            return not (was_idle and setup_inputs.holds_settings(name))
        if name in self._generated:
            return not was_idle or modified_ns >= agent_start_ns()
        # Other threads and processes leave no mark. They often write small files, such as the name of the last save.
        return False if name in self._saved.files else None

    def _is_marked(self, name: str) -> bool:
        return posix.access(mark_of(self._checkpoints, name), os.F_OK)

    def own_files(self, modified_ns: Mapping[str, int]) -> list[str]:
        """Return which of the files that the warm-up has read an earlier job has written, since the last merge."""
        edited = {os.path.realpath(self._path(change.name)) for change in self._data_changes or ()}
        pauses = History.decode(self.history).pauses or ()
        recorded = {os.path.realpath(self._path(name)): name for name in self._saved.files}
        named = list(map(os.path.realpath, self._named))
        started_ns = agent_start_ns()
        for path, time_ns in modified_ns.items():
            if not self._saved.merged_ns < time_ns < started_ns or any(
                start < time_ns < end for start, end in pauses
            ):
                continue
            if path in recorded:
                if self._is_marked(recorded[path]):
                    self._own_names.add(recorded[path])
            elif (
                path not in edited
                and self._may_be_saved_state(path)
                and not any(map(PurePath(path).is_relative_to, named))
            ):
                self._own_names.add(self._name(path))
        # A launch may write its files so soon after the previous job that their times point to that job.
        self._own_names -= {change.name for change in self.by_user} | self._of_launch
        return sorted(self._own_names)

    def _may_be_saved_state(self, path: str) -> bool:
        return not (
            setup_inputs.holds_settings(path) or is_cache(self._name(path)) or path.endswith((".py", ".so"))
        )

    def requests(self) -> list[str]:
        """Return the changes, and the text of each changed configuration file. Call `own_files` first."""
        changes = self.finish()[0]
        names = [
            name
            for name in input_recorder.finish(self._saved).files
            if setup_inputs.file_change(name) in changes or setup_inputs.file_addition(name) in changes
        ]
        names += [change.name for change in self._data_changes or () if change.kind is InputChangeKind.EDITED]
        return [*changes, *self._read(names)]

    def texts(self) -> list[str]:
        """Return all the texts that hold the script's settings now, changed or not."""
        invocation = self._invocation
        root = os.path.dirname(invocation.command[2])
        sources = [
            os.path.join(root, name) for name in self._identity.sources if name != self._identity.entry
        ]
        sources.append(invocation.command[2])  # it may have been renamed
        names = [name for name, digest in self._saved.files.items() if digest != GENERATED]
        names += filter(setup_inputs.holds_settings, self._named)
        variables = [invocation.environment.get(name, "") for name in self._saved.variables]
        return [*invocation.command, invocation.directory, *variables, *self._read([*sources, *names])]

    def _read(self, names: list[str]) -> list[str]:
        texts = []
        for name in names:
            with contextlib.suppress(OSError), open(self._path(name), errors="replace") as file:
                texts.append(file.read(setup_inputs.MAX_FILE_BYTES))
        return texts

    def finish(self) -> tuple[list[str], bytes]:
        """Return the changes, and the encoded inputs that are in effect from now on."""
        settings, now = self._changed_settings()
        own = set(map(setup_inputs.file_change, self._own_names))
        changes = [
            change.text for change in (*settings, *(self._data_changes or ())) if change.text not in own
        ]
        return changes, self._saved.after_resume(now, applied=self._applies).encode()

    def _changed_settings(self) -> tuple[list[InputChange], SetupInputs]:
        now = dataclasses.replace(input_recorder.finish(self._saved), merged_ns=agent_start_ns())
        hidden = [
            InputChange(setup_inputs.file_addition(name), InputChangeKind.ADDED, name)
            for name in map(self._name, self._hidden)
        ]
        return [*self._saved.changes(now, input_recorder.launch_details()), *hidden], now
