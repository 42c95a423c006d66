"""The state file that lets a restarted standalone agent adopt its workers.

The file is in the segment directory and is replaced atomically. Each agent holds a lock on that directory
while it runs, so two agents never manage the same workers.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import glob
import hashlib
import hmac
import json
import logging
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.agent.workers import cleanup
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.errors import UsageError, WireError
from keepstep.system import private_files
from keepstep.wire.codec import as_json, stored_job_spec
from keepstep.wire.messages import PROTOCOL_VERSION, JobSpec

FORMAT_VERSION = 1
STATE_FILE = "state.json"

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedWorker:
    """A worker's entry in the state file. `alive` is its last known state."""

    number: int
    slot: int
    pid: int
    started: int
    alive: bool
    status: int | None = None
    python_pid: int | None = None
    died_in: int | None = None
    world_size: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedAgentState:
    """The state saved by this node's previous agent. `lock` is the directory lock, now held by this process."""

    segment_dir: Path
    socket: Path
    lock: int
    spec: JobSpec
    workers: tuple[SavedWorker, ...]
    announcements: dict[str, Any]
    peer: str


class StateFile:
    """Writes the state file. `describe()` returns the workers, the membership and the peer address."""

    def __init__(
        self,
        segment_dir: Path,
        *,
        node: str,
        run_dir: Path,
        token: str,
        spec: JobSpec,
        socket: Path,
        describe: Callable[[], dict[str, Any]],
    ) -> None:
        self._file = segment_dir / STATE_FILE
        self._fixed = {
            "format": FORMAT_VERSION,
            "protocol": PROTOCOL_VERSION,
            **_identity(node, run_dir, token),
            "spec": as_json(spec),
            "socket": str(socket),
        }
        self._describe = describe
        self._due = False
        self._stopped = False
        self._failing = False

    def write_soon(self) -> None:
        """Schedule a write for the next event loop iteration, so that it does not delay the current message."""
        if not self._due:
            self._due = True
            asyncio.get_running_loop().call_soon(self.write_now)

    def stop_saving(self) -> None:
        """Flush a scheduled write and ignore all later ones."""
        if self._due:
            self.write_now()
        self._stopped = True

    def write_now(self) -> None:
        """Write the file. A failure, such as full shared memory, prevents only adoption and is logged once."""
        if self._stopped:
            return
        self._due = False
        temporary = self._file.with_suffix(".new")
        text = json.dumps({**self._fixed, **self._describe()})
        try:
            with open(temporary, "w", opener=private_files.secret_opener) as file:
                file.write(text)
            temporary.rename(self._file)
        except FileNotFoundError:
            pass  # a cleanup has removed the directory, and the state is saved when that is restored
        except OSError as error:
            if not self._failing:
                log.error(
                    "cannot save the agent's state, so its workers cannot be adopted after a restart: %s",
                    error,
                )
            self._failing = True
        else:
            self._failing = False


def lock(segment_dir: Path) -> int | None:
    """Lock the directory and return the descriptor, or None if another agent holds it. Raises OSError."""
    descriptor = os.open(segment_dir, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        return None
    return descriptor


def load_state(node: str, run_dir: Path, token: str) -> SavedAgentState | None:
    """Load the state of the previous agent for this node and run, if any.

    Raises UsageError if that agent is still running, or if its workers are running with another protocol
    version.
    """
    wanted = _identity(node, run_dir, token)
    for file in cleanup.SHARED_MEMORY.glob(f"{cleanup.PREFIX}*/{glob.escape(node)}/{STATE_FILE}"):
        raw = _read(file)
        if raw is None or any(raw.get(key) != wanted[key] for key in ("node", "run_dir")):
            continue
        if not hmac.compare_digest(str(raw.get("token")), wanted["token"]):
            continue
        try:
            descriptor = lock(file.parent)
        except OSError:
            continue  # the directory was just removed
        if descriptor is None:
            owner = (file.parent / cleanup.OWNER).read_text().split()[0]
            raise UsageError(f"the agent of {node} for this run is already running (process {owner})")
        if (protocol := raw.get("protocol")) != PROTOCOL_VERSION and cleanup.users_of(file.parent):
            os.close(descriptor)
            raise UsageError(
                f"the workers of this run on {node} use protocol {protocol}, but this agent uses "
                f"{PROTOCOL_VERSION}: they are left running, start an agent of their version"
            )
        try:
            found = _parse(file, descriptor)
        except (ValueError, KeyError, TypeError, AttributeError, WireError) as error:
            log.error("cannot read %s, so this node's workers are not adopted: %s", file, error)
            os.close(descriptor)
            continue
        if found is not None:
            return found
        os.close(descriptor)
    return None


def _identity(node: str, run_dir: Path, token: str) -> dict[str, str]:
    # Store only a digest, so that the token itself stays in a single file.
    return {"node": node, "run_dir": str(run_dir), "token": hashlib.sha256(token.encode()).hexdigest()}


def _read(file: Path) -> dict[str, Any] | None:
    with contextlib.suppress(OSError, ValueError):
        if cleanup.is_owned_by_user(file.parent):
            raw = json.loads(file.read_text())
            if isinstance(raw, dict) and raw.get("format") == FORMAT_VERSION:
                return raw
    return None


def _parse(file: Path, descriptor: int) -> SavedAgentState | None:
    """Parse the file again under the lock, since the previous agent may have just written to it."""
    raw = _read(file)
    if raw is None:
        return None
    spec = stored_job_spec(raw["spec"])
    if not isinstance(spec, JobSpec):
        raise ValueError("the state file has no job spec")
    AnnouncedMembership().load(raw["announcements"])  # raises if malformed
    return SavedAgentState(
        segment_dir=file.parent,
        socket=Path(raw["socket"]),
        lock=descriptor,
        spec=spec,
        workers=tuple(SavedWorker(**worker) for worker in raw["workers"]),
        announcements=dict(raw["announcements"]),
        peer=str(raw["peer"]),
    )
