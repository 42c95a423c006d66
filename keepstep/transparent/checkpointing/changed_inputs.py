"""Compare the inputs of a resuming rank's setup with the saved ones. Must not import torch.

The sandbox hides what was created while a job ran, and an editor saves a file by creating a new one. So the
configuration files are exempted here.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
from collections.abc import Mapping
from pathlib import Path, PurePath

from keepstep.inputs.cache_paths import is_cache
from keepstep.transparent.checkpointing.identity import ScriptIdentity, newly_named_files
from keepstep.transparent.journal.written_inputs import mark_of
from keepstep.transparent.process.launch import Invocation
from keepstep.transparent.sandbox.history import History, agent_start_ns, name_key, path_key
from keepstep.worker.process.inputs import input_recorder, setup_inputs
from keepstep.worker.process.inputs.setup_inputs import GENERATED, SetupInputs

_MAX_ENTRIES = 2000  # of each directory that is searched for new configuration files


class InputComparison:
    """Create it before entering the sandbox, and call `finish` at the end of the warm-up.

    Args:
        saved: The identity in the checkpoint.
        history: The sandbox's file history.
        applies: Whether the changes take effect.

    Attributes:
        history: The history to load instead, which shows the inputs as they are now.
    """

    def __init__(
        self, saved: ScriptIdentity, invocation: Invocation, history: bytes, *, applies: bool
    ) -> None:
        self._identity, self._directory, self._applies = saved, invocation.directory, applies
        self._saved = SetupInputs.decode(saved.inputs.encode()) if saved.inputs else self._from_identity()
        self._invocation = invocation
        before = History.decode(history)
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
        files = {self._name(name): digest for name, digest in self._identity.configuration.items()}
        return SetupInputs(arguments=setup_inputs.conceal_arguments(self._identity.arguments), files=files)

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

    def own_files(self, modified_ns: Mapping[str, int], checkpoints: Path) -> list[str]:
        """Return which of the files that the warm-up has read an earlier job has written, since the last merge."""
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
                # The sandbox hides the marks from checks and listings, but they can be opened.
                with contextlib.suppress(OSError), open(mark_of(checkpoints, recorded[path]), "rb"):
                    self._own_names.add(recorded[path])
            elif self._may_be_saved_state(path) and not any(map(PurePath(path).is_relative_to, named)):
                self._own_names.add(self._name(path))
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
        return [*changes, *self._read(names)]

    def texts(self) -> list[str]:
        """Return all the texts that hold the script's settings now, changed or not."""
        invocation = self._invocation
        root = os.path.dirname(invocation.command[2])
        sources = [
            os.path.join(root, name) for name in self._identity.sources if name != self._identity.entry
        ]
        sources.append(invocation.command[2])  # it may have been renamed
        files = [name for name, digest in self._saved.files.items() if digest != GENERATED]
        files += filter(setup_inputs.holds_settings, self._named)
        variables = [invocation.environment.get(name, "") for name in self._saved.variables]
        return [*invocation.command, invocation.directory, *variables, *self._read([*sources, *files])]

    def _read(self, names: list[str]) -> list[str]:
        texts = []
        for name in names:
            with contextlib.suppress(OSError), open(self._path(name), errors="replace") as file:
                texts.append(file.read(setup_inputs.MAX_FILE_BYTES))
        return texts

    def finish(self) -> tuple[list[str], bytes]:
        """Return the changes, and the encoded inputs that are in effect from now on."""
        now = dataclasses.replace(input_recorder.finish(self._saved), merged_ns=agent_start_ns())
        own = set(map(setup_inputs.file_change, self._own_names))
        changes = [change for change in self._saved.changes(now) if change not in own]
        hidden = [setup_inputs.file_addition(self._name(path)) for path in self._hidden]
        return changes + hidden, self._saved.after_resume(now, applied=self._applies).encode()
