"""The state that Keepstep shares with the processes of a wrapped command. Uses only the standard library."""

from __future__ import annotations

import ctypes
import hashlib
import json
import os
import signal
import subprocess
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

CONTEXT_VARIABLE = "KEEPSTEP_WRAPPER"
SITE_DIRECTORY = str(Path(__file__).with_name("site"))
DIRECT_COMMAND = "keepstep run --nproc-per-node N SCRIPT"
# A file in the first checkpoint directory, until the command has succeeded with that one job and so is no sweep.
UNFINISHED_COMMAND = "command-unfinished"
_PR_SET_PDEATHSIG = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class WrapperContext:
    """The value of KEEPSTEP_WRAPPER.

    Attributes:
        subcommand: "run" or "controller".
        flags: The user's options by key, with absolute paths.
        words: The `variable_digest` of each word of the command.
        command: Its `command_digest`.
        directory: The wrapper's working directory.
        folder: The wrapper's private directory. It is missing on other machines, which srun may reach.
        prefix: The wrapper's Python environment.
        inherited: The `variable_digest` of each variable that the command started with.
        signals: The signals that stop a job.
        strict: Whether ranks that cannot be protected are an error.
    """

    subcommand: str
    flags: dict[str, str]
    words: list[str]
    command: str
    directory: str
    folder: str
    prefix: str
    inherited: list[str]
    signals: list[int]
    strict: bool
    has_spares: bool

    @classmethod
    def from_environment(cls) -> WrapperContext:
        return cls(**json.loads(os.environ[CONTEXT_VARIABLE]))

    def encode(self) -> str:
        return json.dumps(asdict(self))

    @property
    def programs(self) -> Path:
        """The directory that the command gets on PATH."""
        return Path(self.folder, "bin")

    @property
    def lock_file(self) -> Path:
        """A file that is locked while the wrapper lives."""
        return Path(self.folder, "lock")

    @property
    def notice_file(self) -> Path:
        """A file that exists if unprotected ranks have been reported since the last job started."""
        return Path(self.folder, "notice")

    def claim_file(self, number: int) -> Path:
        """Return a file that exists if a job of this command has chosen that checkpoint directory."""
        return Path(self.folder, f"checkpoints-{number}")

    def job_file(self, number: int) -> Path:
        """Return the file with a job's PID, its start time and, once it has ended, its exit code."""
        return Path(self.folder, f"job-{number}")


def variable_digest(name: str, value: str) -> str:
    return hashlib.sha256(os.fsencode(f"{name}={value}")).hexdigest()[:12]


def start_child(command: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a process that is killed if this one is. `options` are those of Popen."""
    prctl = ctypes.CDLL(None).prctl
    return subprocess.Popen(command, preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL), **options)


def shell_exit_code(status: int) -> int:
    return status if status >= 0 else 128 - status
