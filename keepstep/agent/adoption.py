"""Lets a restarted agent adopt the workers that kept training without it.

This module saves and restores the agent's state. The controller decides which adopted workers still belong to
the job. An embedded agent saves nothing, because its workers exit with its process.
"""

from __future__ import annotations

import asyncio
import logging
import os
from pathlib import Path
from typing import Any

from keepstep.agent.config import AgentConfig
from keepstep.agent.peers.service import PeerService
from keepstep.agent.workers import cleanup, state_file
from keepstep.agent.workers.kept_directory import link_removed_files
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.agent.workers.pool import NodeWorkers
from keepstep.agent.workers.state_file import SavedAgentState, StateFile
from keepstep.system.event_loop import result_within
from keepstep.wire.messages import JobSpec

log = logging.getLogger(__name__)


class Adoption:
    """Restores the previous agent's state and saves this agent's state for the next one."""

    def __init__(
        self,
        config: AgentConfig,
        workers: NodeWorkers,
        announcements: AnnouncedMembership,
        peers: PeerService,
    ) -> None:
        self._config = config
        self._run_dir = config.run_dir.absolute()
        self._workers = workers
        self._announcements = announcements
        self._peers = peers
        self._state_file: StateFile | None = None
        self._lock: int | None = None

    async def adopt_previous(self) -> SavedAgentState | None:
        """Adopt the workers of this node's previous agent. Raises UsageError if it is still running, or
        OSError.
        """
        config = self._config
        if config.embedded:
            return None
        saved = await asyncio.to_thread(state_file.load_state, config.node, self._run_dir, config.token)
        if saved is None:
            return None
        self._lock = saved.lock
        cleanup.own(saved.segment_dir)
        cleanup.remake_socket_dir(saved.socket.parent)
        self._announcements.load(saved.announcements)
        link_removed_files(
            saved.segment_dir, [worker.python_pid or worker.pid for worker in saved.workers if worker.alive]
        )
        self._workers.adopt(saved.workers, saved.segment_dir)
        return saved

    async def kill_orphans(self, segment_dir: Path, timeout_s: float) -> None:
        """Complete an adoption, before any worker is started."""
        living = {worker.number: worker.process.pid for worker in self._workers.living()}
        # Kill a dead rank's DataLoader workers, which hold its sockets open, and workers that were never
        # saved.
        ended = await result_within(timeout_s, cleanup.kill_orphans, segment_dir, living)
        summary = (
            f"adopted workers {', '.join(map(str, living))} from" if living else "no workers remain from"
        )
        more = f"; leftover processes killed: {ended}" if ended else ""
        log.warning("%s the previous agent%s", summary, more)

    def begin(self, spec: JobSpec, segment_dir: Path, socket: Path) -> None:
        """Lock the directory and start saving state. Raises OSError, or ValueError if another agent holds it."""
        cleanup.link_socket_dir(socket.parent, segment_dir)
        if self._lock is None:
            self._lock = state_file.lock(segment_dir)
            if self._lock is None:
                raise ValueError(f"another agent holds {segment_dir}")
        if self._config.embedded:
            return
        self._peers.replay_logs.persist_to(segment_dir)
        self._state_file = StateFile(
            segment_dir,
            node=self._config.node,
            run_dir=self._run_dir,
            token=self._config.token,
            spec=spec,
            socket=socket,
            describe=self._describe,
        )
        self._state_file.write_now()

    def restored(self, segment_dir: Path) -> None:
        """Lock the directory and save the state again after a cleanup. Raises OSError."""
        if (lock := state_file.lock(segment_dir)) is not None:  # otherwise the locked directory has remained
            self.close()
            self._lock = lock
        self.save(immediately=True)

    def save(self, *, immediately: bool = False) -> None:
        """Save the state after a change, immediately if `immediately` is set."""
        if self._state_file is not None:
            (self._state_file.write_now if immediately else self._state_file.write_soon)()

    def stop_saving(self) -> None:
        """Stop saving. Call this before releasing the workers, or the next agent would see none and kill
        them.
        """
        if self._state_file is not None:
            self._state_file.stop_saving()

    def close(self) -> None:
        """Release the directory lock."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _describe(self) -> dict[str, Any]:
        return {
            "workers": self._workers.describe(),
            "announcements": self._announcements.to_state({worker.number for worker in self._workers}),
            "peer": self._peers.address,
        }
