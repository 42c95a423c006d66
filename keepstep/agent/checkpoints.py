"""Accesses the checkpoint directory for the controller, and keeps the node in the job during a last save.

One daemon thread executes the requests in order, so a file system that hangs blocks neither the agent nor its exit.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
from collections.abc import Callable
from pathlib import Path

from keepstep.checkpoint import signing
from keepstep.checkpoint.manifest import TRANSPARENT
from keepstep.core.actions import (
    CommitCheckpoint,
    DiscardCheckpoint,
    FindCheckpoints,
    RecordProgress,
    StayForCheckpoint,
)
from keepstep.core.checkpoints.types import CheckpointSpec, StoredCheckpoint
from keepstep.core.events import CheckpointCommitted, CheckpointsFound, Event, NodeSignalled
from keepstep.ledger import checkpoints
from keepstep.ledger.checkpoint_progress import read_progress, write_progress
from keepstep.system import private_files
from keepstep.system.event_loop import result_within
from keepstep.wire.messages import JobSpec

GATHER_S = 3.0  # longer than `JobConfig.signal_gather_s`
SLACK_S = 30.0  # added to the controller's deadline for a last save
FLUSH_TIMEOUT_S = 5.0
MAX_PENDING = 64
MAX_LISTED = 100

log = logging.getLogger(__name__)  # on the controller's node, `log_line` shows nothing

Request = FindCheckpoints | CommitCheckpoint | DiscardCheckpoint | RecordProgress


class CheckpointService:
    """One node's part in checkpointing. It does nothing until `begin` gives it a job that saves checkpoints."""

    def __init__(
        self, node: str, send: Callable[[Event], None], log_line: Callable[[str, str], None]
    ) -> None:
        self._node = node
        self._send = send
        self._log_line = log_line
        self._job: JobSpec | None = None
        self._hold: checkpoints.Hold | None = None
        self._pending: dict[tuple[type, str], Request] = {}  # a repeated request replaces the waiting one
        self._idle = asyncio.Event()
        self._idle.set()
        self._stay = asyncio.Event()

    def begin(self, job: JobSpec) -> None:
        self._job = job

    @property
    def enabled(self) -> bool:
        return self._job is not None and self._job.checkpoints is not None

    @property
    def _spec(self) -> CheckpointSpec:
        assert self._job is not None and self._job.checkpoints is not None
        return self._job.checkpoints

    # ---- leaving ----

    @property
    def staying(self) -> bool:
        """Whether the job is saving before it stops."""
        return self._stay.is_set()

    def draining(self, signal: str) -> None:
        """Report that a signal has started a drain."""
        if self.enabled:
            self._send(NodeSignalled(node=self._node, signal=signal, draining=True))

    async def before_leaving(self, signal: str) -> None:
        """Wait in case the whole job is stopping. If it is, the agent exits before this returns."""
        self._send(NodeSignalled(node=self._node, signal=signal))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stay.wait(), GATHER_S)
            self._log_line(f"{self._node} stays until the job has saved a checkpoint", "info")
            await asyncio.sleep(self._spec.timeout_s + SLACK_S)

    async def close(self) -> None:
        """Finish the pending requests, such as the job's final progress."""
        with contextlib.suppress(TimeoutError, RuntimeError):  # the latter if no thread can start
            await asyncio.wait_for(self._idle.wait(), FLUSH_TIMEOUT_S)
            if self._hold is not None:
                await result_within(FLUSH_TIMEOUT_S, self._hold.close)

    # ---- requests ----

    def execute(self, action: Request | StayForCheckpoint) -> None:
        """Queue one of the controller's requests."""
        if isinstance(action, StayForCheckpoint):
            self._stay.set()
        elif self.enabled and len(self._pending) < MAX_PENDING:
            self._pending[type(action), getattr(action, "name", "")] = action
            if self._idle.is_set():
                self._next(None)

    def _next(self, reply: Event | None) -> None:
        if reply is not None:
            self._send(reply)
        if not self._pending:
            self._idle.set()
            return
        self._idle.clear()
        request = self._pending.pop(next(iter(self._pending)))
        arguments = (request, asyncio.get_running_loop())
        threading.Thread(target=self._run, args=arguments, name="checkpoints", daemon=True).start()

    def _run(self, request: Request, loop: asyncio.AbstractEventLoop) -> None:
        reply: Event | None = None
        try:
            reply = self._serve(request, Path(self._spec.directory), loop)
        except (OSError, ValueError) as error:
            if isinstance(request, FindCheckpoints):
                reply = CheckpointsFound(node=self._node, serial=request.serial, error=str(error))
            elif isinstance(request, CommitCheckpoint):
                reply = CheckpointCommitted(node=self._node, name=request.name, error=str(error))
        finally:
            with contextlib.suppress(RuntimeError):  # the agent has exited
                loop.call_soon_threadsafe(self._next, reply)

    def _serve(self, request: Request, directory: Path, loop: asyncio.AbstractEventLoop) -> Event | None:
        if self._hold is None:
            with contextlib.suppress(OSError):  # a full or read-only directory can still be resumed from
                self._hold = checkpoints.hold(directory, self._spec.run)
                if not self._hold.is_locked:
                    log.warning("%s has no file locks, so a second job in it would go unnoticed", directory)
        match request:
            case FindCheckpoints():
                return self._find(directory, request)
            case CommitCheckpoint():
                committed = self._commit(directory, request)
                # Deleting can take long, and a job that is stopping has no time for it.
                loop.call_soon_threadsafe(self._send, committed)
                self._prune(directory)
            case DiscardCheckpoint(name=name):
                if all(entry.name != name for entry in checkpoints.list_checkpoints(directory)):
                    checkpoints.discard(directory, name)
            case RecordProgress(progress=progress):
                write_progress(directory, progress, self._spec.run)
                if progress.state == "running":
                    # The directory may have been full at the start, or emptied since.
                    self._create_key(directory)
        return None

    def _create_key(self, directory: Path) -> None:
        """Create the signing key, in either mode: the script has not chosen one when the directory is listed."""
        assert self._job is not None
        if not {**os.environ, **self._job.env}.get(signing.SECRET_VARIABLE):
            with contextlib.suppress(OSError):  # the directory's trial reports the cause
                signing.create_key(directory)

    def _find(self, directory: Path, request: FindCheckpoints) -> CheckpointsFound:
        run = self._spec.run
        private_files.make_users_directory(directory)
        if checkpoints.other_runs(directory, run):
            raise ValueError("another running job is using it. Give each job its own directory")
        with contextlib.suppress(OSError):
            checkpoints.discard_incomplete(directory, run=run)
        if request.abandon:
            checkpoints.abandon(directory)
        listed = checkpoints.list_checkpoints(directory, run=run)
        entries = [entry for entry in listed if not entry.abandoned][:MAX_LISTED]
        usable = next((entry for entry in entries if entry.newer or not entry.problem), None)
        if usable is not None and usable.newer:
            raise ValueError(usable.problem)
        # Snapshots that were copied without their key need that one, and the ranks say so.
        if not any(entry.mode == TRANSPARENT for entry in entries):
            self._create_key(directory)
        found = tuple(
            StoredCheckpoint(
                name=one.name,
                step=one.step,
                world_size=one.world_size,
                mode=one.mode,
                problem=one.problem,
                has_nan=one.has_nan,
            )
            for one in entries
        )
        return CheckpointsFound(
            node=self._node, serial=request.serial, checkpoints=found, progress=read_progress(directory)
        )

    def _commit(self, directory: Path, request: CommitCheckpoint) -> CheckpointCommitted:
        assert self._job is not None
        manifest = checkpoints.commit(
            directory,
            request.name,
            step=request.step,
            lineage=request.lineage,
            world_size=request.world_size or self._job.world_size,
            mode=request.mode,
            job=self._job.job,
        )
        return CheckpointCommitted(node=self._node, name=request.name, has_nan=manifest.has_nan)

    def _prune(self, directory: Path) -> None:
        try:
            checkpoints.prune(directory, self._spec.keep, run=self._spec.run)
        except (OSError, ValueError) as error:
            log.warning("cannot delete old checkpoints: %s", error)
