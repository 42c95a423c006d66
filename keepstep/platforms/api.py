"""What the schedulers have in common: the job to submit, and calling a scheduler's commands."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from keepstep.errors import KeepstepError

COMMAND_TIMEOUT_S = 60.0
# The settings that name a file for the job to read.
FILE_SETTINGS = (
    *("config", "policy", "net_topology", "ledger_key", "webhook_secret_file"),
    *("tls_cert", "tls_key", "tls_ca"),
)
_MAX_REASON = 1000  # characters


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFlag:
    """A flag of `keepstep run` that is passed on to the job.

    Attributes:
        name: The long flag without its leading dashes.
        value: The text as given, or None for a switch.
        commands: Which of "run", "controller" and "agent" accept it.
    """

    name: str
    value: str | None
    commands: tuple[str, ...]

    def __str__(self) -> str:
        return f"--{self.name}" if self.value is None else f"--{self.name}={self.value}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Submission:
    """A validated job for a scheduler.

    Attributes:
        name: A valid `--job` name. A scheduler may have stricter rules.
        named: Whether the user chose the name. A generated one is unique and a valid DNS label.
        nodes: The number of nodes that run ranks.
        spare_nodes: The number of further nodes, which hold only spares.
        gpus_per_node: The GPUs to request for each node; 0 requests none.
        flags: Includes --nnodes, --nproc-per-node and, with spare nodes, --spares. Excludes --job.
    """

    name: str
    named: bool
    nodes: int
    spare_nodes: int
    ranks_per_node: int
    gpus_per_node: int
    flags: tuple[RunFlag, ...]
    script: str
    args: tuple[str, ...]
    dry_run: bool

    def flags_for(self, command: str) -> list[str]:
        """Return the flags that `keepstep COMMAND` accepts, one argument each."""
        return [str(flag) for flag in self.flags if command in flag.commands]

    def value_of(self, name: str) -> str | None:
        """Return the text of a flag such as "checkpoint-dir", or None if it is not on the command line."""
        return next((flag.value for flag in self.flags if flag.name == name), None)


class SchedulerError(KeepstepError):
    """A scheduler's command is missing, failed or timed out.

    Attributes:
        stderr: Everything that the command printed on stderr.
        timed_out: Whether it was killed at the deadline, so that the request may still have taken effect.
    """

    def __init__(self, message: str, *, stderr: str = "", timed_out: bool = False) -> None:
        super().__init__(message)
        self.stderr = stderr
        self.timed_out = timed_out


def call_scheduler(
    command: Sequence[str],
    *,
    stdin: str = "",
    timeout_s: float = COMMAND_TIMEOUT_S,
    environ: Mapping[str, str] | None = None,
) -> str:
    """Run a command such as sbatch or kubectl, and return its output without surrounding whitespace.

    Raises:
        SchedulerError: With a one-line message that includes the command's own reason.
    """
    program = command[0]
    try:
        done = subprocess.run(
            command,
            input=stdin.encode(errors="surrogateescape"),
            capture_output=True,
            timeout=timeout_s,
            env=environ,
            check=False,
        )
    except FileNotFoundError:
        raise SchedulerError(f"{program} was not found: install it, or add its directory to PATH") from None
    except OSError as error:
        raise SchedulerError(f"cannot run {program}: {error.strerror}") from None
    except subprocess.TimeoutExpired:
        raise SchedulerError(
            f"{program} did not answer within {timeout_s:g} s: check that the cluster is reachable",
            timed_out=True,
        ) from None
    if done.returncode:
        stderr = done.stderr.decode(errors="replace")
        lines = (line.strip().removeprefix(f"{program}: ") for line in stderr.splitlines())
        reasons = dict.fromkeys(line.removeprefix("error: ") for line in lines if line)
        reason = "; ".join(reasons)[-_MAX_REASON:] or f"exit code {done.returncode}"
        raise SchedulerError(f"{program} failed: {reason}", stderr=stderr)
    return done.stdout.decode(errors="replace").strip()
