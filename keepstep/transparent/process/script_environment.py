"""The working directory and the environment variables that a script has set, as a replacement takes them over.

What the launcher has set is never carried, because it describes one node of one job. Must not import torch.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from keepstep.inputs.placement_variables import PLACEMENT_NAME
from keepstep.inputs.secret_values import conceal, is_secret_name
from keepstep.patching.patches import Patches

# These are treated like variables. No real one has "=" in its name.
_DIRECTORY = "=directory"
_SCRIPT_DIRECTORY = "=script"
# Libraries publish their helper processes and local caches under such names. A replacement has set up its own.
_HELPER_PROCESS = re.compile(r".*_(SERVICE|PID|FD)")
_PROCESS_RESOURCE = re.compile(rf"{_HELPER_PROCESS.pattern}|.*CACHE.*")
# A long random word under such a name identifies a run, and is no key.
_RUN_NAME = re.compile(r"(.*_)?(ID|UUID|NAME|DIR|DIRECTORY|FOLDER|PATH|FILE)")
_MIN_SOURCE_CHARS = 4  # a shorter value occurs within others by chance
_WORKER_VARIABLE = "KEEPSTEP_PAGE"  # differs for every worker of every job

_launch_variables: dict[str, str] | None = None


def note_launch() -> None:
    """Note the environment that the launcher has set. Call it before the script's first line."""
    global _launch_variables
    _launch_variables = _decoded(_raw_variables()) | {_DIRECTORY: os.getcwd()}


def keep_own_placement() -> None:
    """Keep this worker's identity, node and devices when the script puts back a copy of the whole environment.

    `mock.patch.dict` and PyTorch-Ignite do that. After a restore, the copy is that of an earlier worker, or one that
    a library took while this spare had no rank. Call this before the restore, once the rank variables are final.
    """
    own = {
        name: value for name, value in _decoded(_raw_variables()).items() if PLACEMENT_NAME.fullmatch(name)
    }

    def update(original: Callable[..., None], environment: object, other: Any = (), /, **more: str) -> None:
        is_whole_copy = isinstance(other, dict) and _WORKER_VARIABLE in other
        if is_whole_copy and any(other.get(name) != own.get(name) for name in (_WORKER_VARIABLE, "RANK")):
            other = {name: value for name, value in other.items() if not name.startswith("KEEPSTEP_")} | own
        original(environment, other, **more)

    Patches().method(os._Environ, "update", update)


class _Assignment(NamedTuple):
    """A value that the script has set. It is valid in a process whose launch variables `sources` have `checksum`."""

    value: str | None
    sources: list[str]
    checksum: int


@dataclass(slots=True)
class _Assignments:
    """Assignments by name, and their encoded form. That stays one object, so that a capture need not store it again."""

    by_name: dict[str, _Assignment] = field(default_factory=dict)
    encoded: str = "{}"

    def update(self, assignments: Mapping[str, _Assignment]) -> None:
        if assignments:
            self.by_name.update(assignments)
            self.encoded = json.dumps(self.by_name, sort_keys=True)


class ScriptEnvironment:
    """Create it at the first capture, which ends the setup.

    A replacement repeats the setup, so it needs the setup's values only because they may be unique, like a directory
    that is named after the time. Secrets and values that describe the node or the job are left to its own setup.
    """

    def __init__(self) -> None:
        self._seen_variables = dict(_raw_variables())
        self._seen_directory = _working_directory()
        variables = _decoded(self._seen_variables)
        self._launch = dict(_launch_variables or variables | {_DIRECTORY: self._seen_directory or "/"})
        script = getattr(sys.modules.get("__main__"), "__file__", None) or ""
        self._launch[_SCRIPT_DIRECTORY] = self._portable(os.path.dirname(script))
        self._setup = _Assignments()
        self._training = _Assignments()
        for name, value in _changes(self._launch, variables).items():
            if (assignment := self._setup_variable(name, value)) is not None:
                self._setup.update({name: assignment})
        if self._seen_directory is not None:
            self._setup.update({_DIRECTORY: self._setup_directory(self._seen_directory)})

    def capture(self) -> tuple[str, str]:
        """Return what the setup has set, and what training has set since."""
        if (variables := _raw_variables()) != self._seen_variables:
            before = self._seen_variables
            self._seen_variables = dict(variables)
            self._note_training(_changes(_decoded(before), _decoded(self._seen_variables)))
        if (directory := _working_directory()) not in (None, self._seen_directory):
            self._seen_directory = directory
            self._note_training({_DIRECTORY: directory})
        return self._setup.encoded, self._training.encoded

    def restore(self, setup: str | None, training: str | None) -> None:
        """Right after a capture, take on another's result. A part is None if the snapshot lacks it.

        Raises:
            OSError: If the working directory can neither be entered nor created.
        """
        from_setup = self._valid_here(setup)
        # A variable that was only set for the warm-up has been reset by now, and must not come back.
        reset = self._training.by_name.keys() - {_DIRECTORY}
        kept = {name: found for name, found in self._setup.by_name.items() if name not in reset}
        self._setup = _Assignments()
        self._setup.update(kept)
        self._training = _Assignments()
        self._training.update(self._valid_here(training))
        # If the rank's directory was on the lost node's disk, this setup's own has the files that the script expects.
        own, ranks = self._setup.by_name.get(_DIRECTORY), from_setup.get(_DIRECTORY)
        if own and ranks and not self._try_to_enter(ranks) and self._try_to_enter(own):
            del from_setup[_DIRECTORY]
        self._setup.update(from_setup)
        assignments = self._setup.by_name | self._training.by_name
        if (directory := assignments.pop(_DIRECTORY, None)) and not self._try_to_enter(directory):
            os.makedirs(self._absolute(directory), exist_ok=True)
            os.chdir(self._absolute(directory))
        for name, assignment in assignments.items():
            if assignment.value is None:
                os.environb.pop(os.fsencode(name), None)
            else:
                os.environb[os.fsencode(name)] = os.fsencode(assignment.value)
        self._seen_variables = dict(_raw_variables())
        self._seen_directory = _working_directory()

    def restore_released(self, variables: Mapping[bytes, bytes | None], directory: str | None) -> None:
        """Take on the changes during training, in the form of releases 0.2.0 and 0.3.0."""
        changes = {
            os.fsdecode(name): None if value is None else os.fsdecode(value)
            for name, value in variables.items()
        }
        self._note_training(changes | ({_DIRECTORY: directory} if directory else {}))
        self.restore(None, self._training.encoded)

    def _setup_variable(self, name: str, value: str | None) -> _Assignment | None:
        """Return None for a variable that stays out of snapshots."""
        if PLACEMENT_NAME.fullmatch(name) or _PROCESS_RESOURCE.fullmatch(name):
            return None
        text = value or ""
        sources = {name, *self._sources_within(text)}
        names_run = _RUN_NAME.fullmatch(name) and ":" not in re.sub(r"\d:\d", "", text)  # and is no address
        if any(map(is_secret_name, sources)) or (conceal(name, text) != text and not names_run):
            return None
        return self._assignment(value, sources)

    def _setup_directory(self, directory: str) -> _Assignment:
        path = self._portable(directory)
        # Scripts often derive it from their own place, or from the launch directory, as with "..".
        sources = {_SCRIPT_DIRECTORY, *self._sources_within(path)}
        return self._assignment(path, sources | {_DIRECTORY} if os.path.isabs(path) else sources)

    def _note_training(self, changes: Mapping[str, str | None]) -> None:
        """No setup repeats these changes, so they apply everywhere, unless they would replace another placement."""
        for name, value in changes.items():
            # A replacement starts its helpers after the setup, when it attaches them, and they end with it.
            if _HELPER_PROCESS.fullmatch(name):
                continue
            stored = self._portable(value) if name == _DIRECTORY and value else value
            sources = [name] if PLACEMENT_NAME.fullmatch(name) else []
            self._training.update({name: self._assignment(stored, sources)})

    def _sources_within(self, text: str) -> list[str]:
        """Return the launch variables that `text` seems to be made from, like a path with the job's number."""
        return [
            name
            for name, value in self._launch.items()
            if len(value) >= _MIN_SOURCE_CHARS
            and value in text
            and name not in ("PWD", "OLDPWD")  # these tell where a shell was, which `_DIRECTORY` covers
            and re.search(rf"(?<![^\W_]){re.escape(value)}(?![^\W_])", text)
        ]

    def _assignment(self, value: str | None, sources: Iterable[str]) -> _Assignment:
        names = sorted(sources)
        return _Assignment(value, names, self._checksum(names))

    def _checksum(self, sources: list[str]) -> int:
        return zlib.crc32(json.dumps([self._launch.get(name) for name in sources]).encode())

    def _valid_here(self, encoded: str | None) -> dict[str, _Assignment]:
        stored = {name: _Assignment(*fields) for name, fields in json.loads(encoded or "{}").items()}
        return {
            name: found for name, found in stored.items() if found.checksum == self._checksum(found.sources)
        }

    def _portable(self, path: str) -> str:
        """Make a path within the launch directory relative, since a checkpoint may resume in another."""
        start = self._launch[_DIRECTORY]
        return "." if path == start else path.removeprefix(f"{start}/")

    def _absolute(self, directory: _Assignment) -> str:
        return os.path.normpath(os.path.join(self._launch[_DIRECTORY], directory.value or "."))

    def _try_to_enter(self, directory: _Assignment) -> bool:
        """An existence check would not do, because the sandbox hides the job's directories from those."""
        with contextlib.suppress(OSError):
            os.chdir(self._absolute(directory))
            return True
        return False


def _changes(before: Mapping[str, str], now: Mapping[str, str]) -> dict[str, str | None]:
    names = (name for name in before.keys() | now.keys() if not name.startswith(("KEEPSTEP_", "=")))
    return {name: now.get(name) for name in names if now.get(name) != before.get(name)}


def _raw_variables() -> dict[bytes, bytes]:
    """`os.environ` would decode every item, and would make a spare wait for its rank."""
    return os.environ._data  # type: ignore[attr-defined]


def _decoded(variables: Mapping[bytes, bytes]) -> dict[str, str]:
    return {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}


def _working_directory() -> str | None:
    try:
        return os.getcwd()
    except OSError:  # it has been removed
        return None
