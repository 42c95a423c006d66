"""Pass the controller's address and a new token from a step's first node to the others, through a file.

Only its owner can read the file. Its name covers the step, the requeue count and the command, so a node never
reads the file of an earlier attempt, or joins a job that runs something else.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from keepstep.config.addresses import Endpoint, parse_endpoint
from keepstep.config.auth import TOKEN_VARIABLE, check_token, read_secret
from keepstep.errors import ProtectionError, UsageError, in_short
from keepstep.ledger.rundir import new_token, refresh_names
from keepstep.platforms.slurm.allocation import PORTS, SlurmStep
from keepstep.system import private_files

POLL_S, MAX_POLL_S = 0.1, 2.0
NOTICE_AFTER_S = 15.0
_WITHOUT_SHARED_DIRECTORY = (
    f'without a shared directory, export {TOKEN_VARIABLE}="$(openssl rand -base64 32)" before srun'
)


@dataclass(frozen=True, slots=True, repr=False)
class Invitation:
    """What a node needs in order to join."""

    endpoint: Endpoint
    token: str


def candidate_files(step: SlurmStep, command: Sequence[str], folders: Sequence[Path]) -> list[Path]:
    """Return the file's path in each of the folders."""
    digest = hashlib.sha256(ascii((step.cluster, step.nodes, tuple(command))).encode()).hexdigest()[:12]
    return [folder / f".{step.name}-{digest}" for folder in folders]


def publish(files: Sequence[Path], endpoint: Endpoint) -> Invitation:
    """Write the first of the files that can be written. Raises UsageError."""
    # A wrapper script may repeat the command within one step, and the other nodes may have read the file.
    if (earlier := _read(files)) is not None:
        return earlier
    invitation, problems = Invitation(endpoint, new_token()), []
    for file in files:
        try:
            private_files.make_users_directory(file.parent)
            private_files.replace(file, f"{endpoint} {invitation.token}\n", is_secret=True)
        except OSError as error:
            problems.append(f"{file.parent} ({in_short(error)})")
            continue
        try:
            read_secret(file, "the token file")
        except UsageError:
            file.unlink()
            problems.append(f"{file.parent} (its file system does not keep files private)")
            continue
        return invitation
    raise UsageError(
        f"cannot share the job's token through {' or '.join(problems)}; {_WITHOUT_SHARED_DIRECTORY}"
    )


def await_invitation(files: Sequence[Path], timeout_s: float, notify: Callable[[str], None]) -> Invitation:
    """Wait for the first node's file. Raises ProtectionError after `timeout_s`, and UsageError."""
    advice = f"every node must run the same command and see that directory; {_WITHOUT_SHARED_DIRECTORY}"
    started_s, pause_s, notified = time.monotonic(), POLL_S, False
    while (invitation := _read(files)) is None:
        waited_s = time.monotonic() - started_s
        if waited_s >= timeout_s:
            raise ProtectionError(
                f"the first node put no token in {files[0].parent} within {timeout_s:g} s: {advice}"
            )
        if waited_s >= NOTICE_AFTER_S and not notified:
            notify(f"waiting for the first node to put the token in {files[0].parent}: {advice}")
            notified = True
        time.sleep(min(pause_s, timeout_s - waited_s))
        pause_s = min(1.5 * pause_s, MAX_POLL_S)
    return invitation


def withdraw(files: Sequence[Path]) -> None:
    """Remove the file, if it exists."""
    for file in files:
        with contextlib.suppress(OSError):
            file.unlink()


def free_port(preferred: int) -> int:
    """Return the first free port of `PORTS`, starting at `preferred`. Raises UsageError."""
    start = PORTS.index(preferred)
    for port in (*PORTS[start:], *PORTS[:start]):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("", port))
            return port
    raise UsageError(f"ports {PORTS[0]} to {PORTS[-1]} are all in use: choose one with --rdzv-endpoint")


def _read(files: Sequence[Path]) -> Invitation | None:
    for file in files:
        refresh_names(file.parent)
        if os.path.exists(file):
            address, _, token = read_secret(file, "the token file").partition(" ")
            try:
                return Invitation(parse_endpoint(address), check_token(token, f"the token file {file}"))
            except ValueError:
                raise UsageError(f"the token file {file} is damaged: remove it") from None
    return None
