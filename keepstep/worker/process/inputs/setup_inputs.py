"""The arguments, configuration files and environment variables that a script's setup has read, and their changes.

Checkpoints of both modes store them. Must not import torch.
"""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import hashlib
import json
import os
import re
import shlex
import stat
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from keepstep.inputs.secret_values import conceal

CONFIGURATION_SUFFIXES = (".cfg", ".conf", ".gin", ".ini", ".json", ".toml", ".yaml", ".yml")
MAX_FILE_BYTES = 1 << 20  # a larger file is data
GENERATED = ""  # in place of the digest of a file that the setup of some rank has written

_SETTINGS_NAME = re.compile(r"conf|cfg|setting|param|override|option|args", re.I)
_SECRETS_FOLDER = re.compile(r"(^|/)\.?secrets/", re.I)
_OPTION = re.compile(r"--?[A-Za-z][\w.-]*")
_ASSIGNMENT = re.compile(r"([\w.+~/-]{1,80})=(?!=*$)(.*)", re.S)


@dataclass(frozen=True, slots=True, kw_only=True)
class SetupInputs:
    """The inputs of one rank's setup, with secrets concealed.

    Attributes:
        files: Digests by path. A path inside the job's working directory is relative to it.
        variables: Values by name, with None for a variable that was not set.
        is_complete: False if the setup may have read more files.
        merged_ns: When a resume last merged its setup into the job's state, or 0.
    """

    arguments: list[str] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)
    variables: dict[str, str | None] = field(default_factory=dict)
    is_complete: bool = False
    merged_ns: int = 0

    def encode(self) -> bytes:
        """Return JSON."""
        return json.dumps(dataclasses.asdict(self)).encode()

    @classmethod
    def decode(cls, data: bytes) -> SetupInputs:
        """Read a result of `encode`, ignoring the fields that a later release has added."""
        known = {member.name for member in dataclasses.fields(cls)}
        return cls(**{name: value for name, value in json.loads(data).items() if name in known})

    def changes(self, now: SetupInputs) -> list[str]:
        """Name each difference between these saved inputs and those of the current setup."""
        variables = [
            f"the environment variable {name} was {_shown(value)} and is {_shown(now.variables[name])}"
            for name, value in self.variables.items()
            if now.variables.get(name, value) != value
        ]
        return [*argument_changes(self.arguments, now.arguments), *self._file_changes(now), *variables]

    def _file_changes(self, now: SetupInputs) -> Iterator[str]:
        for name, digest in self.files.items():
            if digest != GENERATED and now.files.get(name, digest) not in (digest, GENERATED):
                yield file_change(name)
        if self.is_complete and now.is_complete:
            yield from (f"the file {name} is no longer read" for name in self._files_missing_from(now))
            yield from map(file_addition, now._files_missing_from(self))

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
        return dataclasses.replace(self, files=files, variables=now.variables | self.variables)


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
    before, after = _grouped(old), _grouped(new)
    changes = []
    for kind, first, last, start, end in difflib.SequenceMatcher(None, before, after, False).get_opcodes():
        had, have = " ".join(before[first:last]), " ".join(after[start:end])
        if kind == "replace":
            changes.append(f"the arguments had `{had}` and have `{have}`")
        elif kind != "equal":
            changes.append(f"the arguments {'now' if have else 'no longer'} have `{have or had}`")
    return changes


def _grouped(arguments: Sequence[str]) -> list[str]:
    """Join each option with its values."""
    groups: list[list[str]] = []
    for word in conceal_arguments(arguments):
        if groups and _OPTION.fullmatch(groups[-1][0]) and not _OPTION.match(word):
            groups[-1].append(word)
        else:
            groups.append([word])
    return list(map(shlex.join, groups))
