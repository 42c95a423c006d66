"""The arguments, configuration files and environment variables that a script's setup has read, and their changes.

Checkpoints of both modes store them. Must not import torch.
"""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import enum
import hashlib
import json
import os
import re
import shlex
import stat
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from keepstep.inputs.secret_values import CONCEALED, conceal
from keepstep.worker.process.inputs.launch_details import LaunchDetails, is_launch_name

CONFIGURATION_SUFFIXES = (".cfg", ".conf", ".gin", ".ini", ".json", ".toml", ".yaml", ".yml")
MAX_FILE_BYTES = 1 << 20  # a larger file is data
GENERATED = ""  # in place of the digest of a file that the setup of some rank has written
SYSTEM_FILE = re.compile(r"^/(etc|usr|var|run)/|/\.[^/]+/")

_SAMPLES = 8  # of a large file
_SAMPLE_BYTES = 4 << 10
_SETTINGS_NAME = re.compile(r"conf|cfg|setting|param|override|option|args", re.I)
_SECRETS_FOLDER = re.compile(r"(^|/)\.?secrets/", re.I)
_OPTION = re.compile(r"--?[A-Za-z][\w.-]*")
_ASSIGNMENT = re.compile(r"([\w.+~/-]{1,80})=(?!=*$)(.*)", re.S)


class InputChangeKind(enum.Enum):
    """What has changed."""

    SETTING = enum.auto()  # an argument, a variable or a registered value
    EDITED = enum.auto()  # a file
    ADDED = enum.auto()
    REMOVED = enum.auto()
    HELD_DATA = enum.auto()  # a file from which a restored script reads on, or that is too large to be stored


class InputChange(NamedTuple):
    """One difference between two setups.

    Attributes:
        name: That of the file or the variable, or else "".
        is_incidental: Whether the change seems to come from the launch, and not from the user.
    """

    text: str
    kind: InputChangeKind
    name: str = ""
    is_incidental: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SetupInputs:
    """The inputs of one rank's setup, with secrets concealed.

    Attributes:
        files: Digests by path. A path inside the job's working directory is relative to it.
        variables: Values by name, with None for a variable that was not set.
        is_complete: False if the setup may have read more files.
        merged_ns: When a resume last merged its setup into the job's state, or 0.
        lasting: By a file's digest or a concealed value, a digest of its text without the details of the launch.
        library_files: The files that a library has read for itself, as a tracker reads its list of experiments.
    """

    arguments: list[str] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)
    variables: dict[str, str | None] = field(default_factory=dict)
    is_complete: bool = False
    merged_ns: int = 0
    lasting: dict[str, str] = field(default_factory=dict)
    library_files: list[str] = field(default_factory=list)

    def encode(self) -> bytes:
        """Return JSON."""
        return json.dumps(dataclasses.asdict(self)).encode()

    @classmethod
    def decode(cls, data: bytes) -> SetupInputs:
        """Read a result of `encode`, ignoring the fields that a later release has added."""
        known = {member.name for member in dataclasses.fields(cls)}
        return cls(**{name: value for name, value in json.loads(data).items() if name in known})

    def changes(self, now: SetupInputs, launch: LaunchDetails) -> list[InputChange]:
        """Return the differences between these saved inputs and those of the current setup and `launch`."""

        def setting(text: str, old: str, new: str, name: str = "") -> InputChange:
            is_incidental = is_launch_name(name) or launch.explain(*self._comparable(old, new, now))
            return InputChange(text, InputChangeKind.SETTING, name, is_incidental)

        arguments = [
            setting(_argument_change(had, have), had, have)
            for had, have in _argument_differences(self.arguments, now.arguments)
        ]
        variables = [
            setting(
                f"the environment variable {name} was {_shown(old)} and is {_shown(new)}",
                "" if old is None else f"{name}={old}",
                "" if new is None else f"{name}={new}",
                name,
            )
            for name, old in self.variables.items()
            if (new := now.variables.get(name, old)) != old
        ]
        return [*arguments, *self._file_changes(now), *variables]

    def _comparable(self, old: str, new: str, now: SetupInputs) -> tuple[str, str]:
        """Give a concealed value in `new` the old placeholder, if only the details of the launch have changed in it."""
        for was, concealed in zip(CONCEALED.findall(old), CONCEALED.findall(new), strict=False):
            # Releases up to 0.7.0 have stored no such digests.
            if concealed in now.lasting and self.lasting.get(was) in (None, now.lasting[concealed]):
                new = new.replace(concealed, was)
        # Or a placeholder would pass for a random id.
        return CONCEALED.sub(_as_letters, old), CONCEALED.sub(_as_letters, new)

    def _file_changes(self, now: SetupInputs) -> Iterator[InputChange]:
        for name, old in self.files.items():
            if old != GENERATED and (new := now.files.get(name, old)) not in (old, GENERATED):
                is_alike = self.lasting.get(old, old) == now.lasting.get(new, new) or _has_grown(old, new)
                yield InputChange(file_change(name), InputChangeKind.EDITED, name, is_alike)
        if self.is_complete and now.is_complete:
            for name in self._files_missing_from(now):
                text = f"the file {name} is no longer read"
                yield InputChange(text, InputChangeKind.REMOVED, name, self._is_incidental(name, now))
            for name in now._files_missing_from(self):
                yield InputChange(
                    file_addition(name), InputChangeKind.ADDED, name, now._is_incidental(name, self)
                )

    def _is_incidental(self, name: str, other: SetupInputs) -> bool:
        """Judge a file that `other` lacks. A launch may write the same settings to a new place."""
        return name in self.library_files or self.lasting.get(self.files[name]) in other.lasting.values()

    def _files_missing_from(self, other: SetupInputs) -> list[str]:
        """A file that has only moved does not count, and neither do data and the script's own saved state."""
        digests = {GENERATED, *other.files.values()}
        return [
            name
            for name, digest in self.files.items()
            if name not in other.files and digest not in digests and holds_settings(name)
        ]

    def after_resume(self, now: SetupInputs, *, applied: bool) -> SetupInputs:
        """Return the inputs that are in effect after a resume. An ignored change stays a change."""
        named = named_paths(now.arguments)
        # Any other new file is probably an output, which the script reads back when it starts again.
        files = {
            name: digest
            for name, digest in now.files.items()
            if name in self.files or name in named or holds_settings(name)
        }
        if applied:
            return dataclasses.replace(now, files=files)
        files = self.files if self.is_complete else files | self.files
        variables = now.variables | self.variables
        kept = {
            *files.values(),
            *CONCEALED.findall(" ".join([*self.arguments, *map(str, variables.values())])),
        }
        lasting = {key: digest for key, digest in (now.lasting | self.lasting).items() if key in kept}
        return dataclasses.replace(self, files=files, variables=variables, lasting=lasting)


def _as_letters(placeholder: re.Match[str]) -> str:
    return "<" + "-".join(placeholder[0].removeprefix("<hidden "))


def _shown(value: str | None) -> str:
    return "not set" if value is None else f"`{value}`"


def file_change(name: str) -> str:
    """Describe an edited file."""
    return f"the file {name} has changed"


def file_addition(name: str) -> str:
    """Describe a file that the saved job did not read."""
    return f"the file {name} is new"


def holds_settings(path: str) -> bool:
    """Judge a file by its name. JSON needs a telling one, because data and results are stored in it too."""
    if path.endswith(".json"):
        return bool(_SETTINGS_NAME.search(os.path.basename(path)))
    return path.endswith((*CONFIGURATION_SUFFIXES, ".env"))


def is_in_secrets(path: str, directory: str) -> bool:
    """Return whether a file is under a `secrets` directory. One that holds the job's whole `directory` does not count."""
    return _SECRETS_FOLDER.search(recorded_name(path, directory)) is not None


def named_paths(arguments: Sequence[str]) -> list[str]:
    """Return the part of each argument that may be a path."""
    return [word.rpartition("=")[2].removeprefix("@") for word in arguments]


def named_configuration(arguments: Sequence[str], directory: str) -> dict[str, str]:
    """Return the digests of the configuration files that the arguments name, by their spelling there."""
    found = {}
    for name in named_paths(arguments):
        if name.endswith((*CONFIGURATION_SUFFIXES, ".py")) and os.path.isfile(
            path := os.path.join(directory, name)
        ):
            with contextlib.suppress(OSError), open(path, "rb") as file:
                if (digest := digest_of_file(file.fileno())) is not None:
                    found[name] = digest
    return found


def digest_of_file(descriptor: int) -> str | None:
    """Return the digest of a small regular file without moving its position, or None for any other file."""
    status = os.fstat(descriptor)
    if not stat.S_ISREG(status.st_mode) or status.st_size > MAX_FILE_BYTES:
        return None
    return hashlib.sha256(os.pread(descriptor, status.st_size, 0)).hexdigest()[:32]


def digest_of_large_file(descriptor: int) -> str | None:
    """Identify a large regular file by its size, its first block and a few others. Returns None for any other file."""
    status = os.fstat(descriptor)
    if not stat.S_ISREG(status.st_mode) or status.st_size <= MAX_FILE_BYTES:
        return None
    offsets = [(status.st_size - _SAMPLE_BYTES) * number // (_SAMPLES - 1) for number in range(_SAMPLES)]
    first, *others = (os.pread(descriptor, _SAMPLE_BYTES, offset) for offset in offsets)
    digests = (hashlib.sha256(data).hexdigest()[:16] for data in (first, b"".join(others)))
    return ":".join([str(status.st_size), *digests])


def _has_grown(old: str, new: str) -> bool:
    """Guess from two digests whether a large file was only appended to."""
    if ":" not in old or ":" not in new:
        return False
    old_size, old_start, _ = old.split(":")
    new_size, new_start, _ = new.split(":")
    return int(old_size) < int(new_size) and old_start == new_start


def recorded_name(path: str, directory: str) -> str:
    """Return the key in `SetupInputs.files` of a path that is absolute or relative to the job's `directory`."""
    return os.path.normpath(os.path.join(directory, path)).removeprefix(directory + os.sep)


def conceal_arguments(arguments: Sequence[str]) -> list[str]:
    """Replace the values that may be secrets. Doing so twice changes nothing."""
    words, option = [], ""
    for word in arguments:
        if _OPTION.fullmatch(word):
            words.append(option := word)
        elif (match := _ASSIGNMENT.fullmatch(word)) and (
            word[0] == "-" or conceal(option, match[1]) == match[1]
        ):
            words.append(f"{match[1]}={conceal(match[1], match[2])}")
            option = ""
        else:
            words.append(conceal(option, word))
    return words


def argument_changes(old: Sequence[str], new: Sequence[str]) -> list[str]:
    """Name each difference between two command lines, with the option that it belongs to."""
    return [_argument_change(had, have) for had, have in _argument_differences(old, new)]


def _argument_differences(old: Sequence[str], new: Sequence[str]) -> Iterator[tuple[str, str]]:
    before, after = _grouped(old), _grouped(new)
    for kind, first, last, start, end in difflib.SequenceMatcher(None, before, after, False).get_opcodes():
        if kind != "equal":
            yield " ".join(before[first:last]), " ".join(after[start:end])


def _argument_change(had: str, have: str) -> str:
    if had and have:
        return f"the arguments had `{had}` and have `{have}`"
    return f"the arguments {'now' if have else 'no longer'} have `{have or had}`"


def _grouped(arguments: Sequence[str]) -> list[str]:
    """Join each option with its values."""
    groups: list[list[str]] = []
    for word in conceal_arguments(arguments):
        if groups and _OPTION.fullmatch(groups[-1][0]) and not _OPTION.match(word):
            groups[-1].append(word)
        else:
            groups.append([word])
    return list(map(shlex.join, groups))
