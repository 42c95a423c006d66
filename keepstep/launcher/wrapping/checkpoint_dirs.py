"""Choose among DIR, DIR-2, ... the checkpoint directory of a job that a wrapped command starts.

A sweep that skips its finished jobs starts the others in another order each time. So a directory records its job.
"""

from __future__ import annotations

import contextlib
import dataclasses
import glob
import hashlib
import itertools
import json
import mmap
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from keepstep.checkpoint import layout
from keepstep.core.checkpoints.types import CHANGES_FLAG, may_read_own_name
from keepstep.errors import UsageError
from keepstep.inputs.files import read_bytes, read_text
from keepstep.inputs.secret_values import conceal
from keepstep.launcher.wrapping.context import UNFINISHED_COMMAND
from keepstep.ledger.checkpoint_progress import read_progress
from keepstep.ledger.checkpoints import list_checkpoints
from keepstep.system import private_files
from keepstep.system.paths import matching

RECORD = "command.json"
_MAX_BYTES = 1 << 20
_DAMAGE = (OSError, UsageError, ValueError, LookupError, TypeError, RecursionError)
_SETTINGS_SUFFIXES = (".json", ".toml", ".yaml", ".yml")
_LENGTH_OPTION = re.compile(r"(.*[.])?-*((max|num|n|total|train)[-_])*(steps|epochs|iters|iterations)(=.*)?")


@dataclass(frozen=True, slots=True)
class JobCommand:
    """What tells a command's jobs apart.

    Attributes:
        script: Its file or module name. None if only a checkpoint of release 0.3.0 or earlier describes the job.
        arguments: The script's arguments, without secrets.
        details: Digests of its working directory, its configuration files and the variables that the command has
            set. Some of these change from run to run, so they only decide between jobs with equal arguments.
        contents: A digest of the script, if that identifies it under any name. Launchers generate such scripts.
        path_detail: The one of the `details` that stands for the script's path.
        template: Like `contents`, without the places where the script spells out its own name or directory.
        command: The `command_digest` of the user's command.
    """

    script: str | None
    arguments: list[str]
    details: frozenset[str] = frozenset()
    contents: str | None = None
    path_detail: str = ""
    template: str | None = None
    command: str = ""

    @classmethod
    def of(
        cls, words: Sequence[str], directory: str, variables: Mapping[str, str], command: str = ""
    ) -> JobCommand:
        """Describe the job that runs `words` in `directory`, which is relative to where Keepstep was started."""
        details = [directory, words[0], *(f"{name}={value}" for name, value in variables.items())]
        details += _named_texts(words, _SETTINGS_SUFFIXES)
        arguments = [conceal(option, word) for option, word in itertools.pairwise(words)]
        path = Path(words[0]).absolute()
        return cls(
            script=os.path.basename(words[0]),
            arguments=arguments,
            details=frozenset(map(_detail, details)),
            contents=_script_digest(words[0]),
            path_detail=_detail(words[0]),
            template=_script_digest(words[0], without=(str(path.parent), path.stem)),
            command=command,
        )

    def has_script_of(self, other: JobCommand) -> bool:
        """Whether the scripts have the same name or the same contents."""
        return self.script == other.script or (self.contents is not None and self.contents == other.contents)

    def differing_details(self, other: JobCommand) -> frozenset[str]:
        """Return the details that only one of two matching jobs has, apart from a renamed script's paths."""
        ignored = () if self.script == other.script else (self.path_detail, other.path_detail)
        return (self.details ^ other.details).difference(ignored)

    def matches(self, other: JobCommand) -> bool:
        """Whether this recorded job has the script and the arguments of `other`."""
        if self.script is not None:
            return self.has_script_of(other) and self.arguments == other.arguments
        # Checkpoints conceal secrets in another way.
        return len(self.arguments) == len(other.arguments) and all(
            old == new or "<hidden " in old + new
            for old, new in zip(self.arguments, other.arguments, strict=True)
        )

    def without_length(self) -> JobCommand:
        """Return the job without options such as `--max-steps 100`."""
        arguments = [
            word
            for option, word in itertools.pairwise(["", *self.arguments])
            if not _LENGTH_OPTION.fullmatch(word)
            and not (_LENGTH_OPTION.fullmatch(option) and "=" not in option)
        ]
        return dataclasses.replace(self, arguments=arguments)

    def record(self, directory: Path) -> None:
        """Make `directory` this job's. A controller may have no access, and its only job needs no record."""
        body = {**dataclasses.asdict(self), "details": sorted(self.details)}
        with contextlib.suppress(OSError):
            private_files.make_users_directory(directory)
            layout.write_atomically(directory / RECORD, json.dumps(body).encode() + b"\n")


def _detail(text: str) -> str:
    # 24 bits are enough to notice a change, and too few to identify a secret.
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:6]


def command_digest(words: Sequence[str]) -> str:
    """Identify the user's command by its words, and by the scripts and configuration files that they name."""
    return _detail("\0".join([*words, *_named_texts(words, (".py", ".sh", *_SETTINGS_SUFFIXES))]))


def _named_texts(words: Sequence[str], suffixes: tuple[str, ...]) -> list[str]:
    texts = []
    for word in words:
        if word.endswith(suffixes) and os.path.isfile(path := word.rpartition("=")[2]):
            with contextlib.suppress(*_DAMAGE):
                texts.append(read_text(Path(path), limit_bytes=_MAX_BYTES))
    return texts


def _script_digest(path: str, without: Sequence[str] = ()) -> str | None:
    with contextlib.suppress(*_DAMAGE):
        if os.path.isfile(path) and not may_read_own_name(text := read_bytes(path, limit_bytes=_MAX_BYTES)):
            for name in without:
                text = text.replace(os.fsencode(name), b"\0")
            return hashlib.sha256(text).hexdigest()[:16]
    return None


def numbered(first: Path, number: int) -> Path:
    """Return DIR, DIR-2 and so on."""
    return first if number == 1 else Path(f"{first}-{number}")


def choose_number(
    first: Path,
    job: JobCommand,
    *,
    position: int,
    with_changes: bool,
    claim: Callable[[int], bool],
    warn: Callable[[str], None],
) -> int:
    """Return the number of the job's directory.

    Args:
        position: The job's place among those that the command has started in this run, from 1.
        claim: Reserves a number, unless another job of this run has it.

    Raises:
        UsageError: If the job could be a new one as well as a changed one, or if the storage fails.
    """
    try:
        siblings = matching(first.parent, f"{glob.escape(first.name)}-*")
    except OSError as error:
        raise UsageError(
            f"cannot list {first.parent} to find this job's checkpoints ({error.strerror}): "
            "start the command again when the storage works"
        ) from None
    suffixes = (path.name.removeprefix(f"{first.name}-") for path in siblings)
    numbers = {1, *(int(suffix) for suffix in suffixes if suffix.isdecimal())}
    # Jobs are numbered without gaps, so a directory such as DIR-2024 is the user's, unless it has a record.
    owners = {
        number: owner
        for number in numbers
        if (number <= position or number - 1 in numbers or os.path.exists(numbered(first, number) / RECORD))
        and (owner := _owner(numbered(first, number))) is not None
    }

    def distance(number: int) -> tuple[bool, int, bool, int]:
        owner = owners[number]
        return owner.script != job.script, len(owner.differing_details(job)), number != position, number

    is_alone = position == 1 and owners.keys() == {1}
    for number in sorted((number for number in owners if owners[number].matches(job)), key=distance):
        differs = owners[number].script is not None and owners[number].differing_details(job)
        if not (differs and _is_finished(numbered(first, number))) and claim(number):
            return number
    if is_alone and _continues(first, owners[1], job, with_changes=with_changes, warn=warn) and claim(1):
        return 1
    number = next(number for number in itertools.count(position) if number not in owners and claim(number))
    if number != position:
        warn(
            f"warning: no checkpoint directory belongs to this script and its arguments, so it starts in "
            f"{numbered(first, number)}. To continue another job with changes, give its directory to "
            f"`keepstep run --checkpoint-dir DIR {CHANGES_FLAG} SCRIPT`"
        )
    return number


def _continues(
    directory: Path, owner: JobCommand, job: JobCommand, *, with_changes: bool, warn: Callable[[str], None]
) -> bool:
    """Whether a job that differs from the only earlier one is that one, changed. Raises UsageError if unclear."""
    if not _is_finished(directory):  # so no sweep has skipped it
        return True
    if not owner.matches(job) and owner.without_length().matches(job.without_length()):
        return True
    if owner.script is None:
        warn(
            f"warning: continuing the finished job in {directory}, which had other arguments. If this is the "
            "next job of a sweep instead, stop it and give it another --checkpoint-dir"
        )
        return True
    if not os.path.exists(directory / UNFINISHED_COMMAND):
        return True
    if with_changes and owner.has_script_of(job):
        raise UsageError(
            f"{directory} belongs to a finished job with other arguments or settings, whose command was then "
            f"interrupted or failed. If this is the next job of a sweep, start it without {CHANGES_FLAG}. "
            f"To continue the finished one, delete {directory / UNFINISHED_COMMAND}"
        )
    return False


def resumes_generated_script(directory: Path, job: JobCommand) -> bool:
    """Whether the job's script differs from that of the checkpoints only in the temporary name that it spells out.

    Its launcher passes the settings in a file that is named after the script. It also chooses some of them anew,
    such as the output folder in which it later expects the results. So such a job can only resume with changes.

    Raises:
        UsageError: If it does, but the user may mean a new job.
    """
    owner = _owner(directory)
    if owner is None or owner.template is None or owner.template != job.template:
        return False
    try:
        if owner.contents == job.contents or not list_checkpoints(directory):
            return False
    except OSError:
        return False  # the controller reports that
    if (owner.command, owner.arguments) != (job.command, job.arguments):
        reason = "the command, or a file that it names, has changed"
    elif _is_finished(directory):
        reason = "that job has finished"
    else:
        return True
    raise UsageError(
        f"{directory} has the checkpoints of a generated script, and {reason}. "
        f"Pass {CHANGES_FLAG} to continue from them, or use another --checkpoint-dir"
    )


def _is_finished(directory: Path) -> bool:
    return (progress := read_progress(directory)) is not None and progress.state == "finished"


def _owner(directory: Path) -> JobCommand | None:
    with contextlib.suppress(*_DAMAGE):
        body = json.loads(read_text(directory / RECORD, limit_bytes=_MAX_BYTES))
        return JobCommand(
            script=str(body["script"]),
            arguments=list(map(str, body["arguments"])),
            details=frozenset(body["details"]),
            contents=body.get("contents"),
            path_detail=str(body.get("path_detail", "")),
            template=body.get("template"),
            command=str(body.get("command", "")),
        )
    with contextlib.suppress(OSError):
        for checkpoint in list_checkpoints(directory):
            with contextlib.suppress(*_DAMAGE):
                return JobCommand(None, _saved_arguments(directory / checkpoint.name))
    return None


def _saved_arguments(checkpoint: Path) -> list[str]:
    """Read the script's arguments without torch. Both modes store them as JSON within a rank's state file."""
    with (
        open(checkpoint / layout.state_file(0), "rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data,
    ):
        # The script's own values, which may hold any text, come first.
        if (start := data.rfind(b'"arguments":')) < 0:
            raise ValueError(f"{checkpoint} has no arguments")
        text = data[start : start + _MAX_BYTES].decode(errors="replace").partition(":")[2]
    return list(map(str, json.JSONDecoder().raw_decode(text.lstrip())[0]))
