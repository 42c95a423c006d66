"""Lets a restarted agent adopt the workers that kept training without it.

This module saves and restores the agent's state. The controller decides which adopted workers still belong to
the job. An embedded agent saves nothing, because its workers exit with its process.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import Any

from keepstep.agent.config import AgentConfig
from keepstep.agent.peers.service import Peers
from keepstep.agent.workers import cleanup, state_file
from keepstep.agent.workers.membership import Announcements
from keepstep.agent.workers.pool import Workers
from keepstep.agent.workers.state_file import Memory, Remembered
from keepstep.wire.messages import JobSpec

log = logging.getLogger(__name__)


class Succession:
    """Restores the previous agent's state and saves this agent's state for the next one."""

    def __init__(
        self, config: AgentConfig, workers: Workers, announcements: Announcements, peers: Peers
    ) -> None:
        self._config = config
        self._run_dir = config.run_dir.absolute()
        self._workers = workers
        self._announcements = announcements
        self._peers = peers
        self._memory: Memory | None = None
        self._lock: int | None = None

    def take_over(self) -> Remembered | None:
        """Adopt the workers of this node's previous agent. Raises UsageError if it is still running, or
        OSError.
        """
        config = self._config
        if config.embedded:
            return None
        found = state_file.recall(config.node, self._run_dir, config.token)
        if found is None:
            return None
        self._lock = found.lock
        cleanup.own(found.page_dir)
        cleanup.remake_socket_dir(found.socket.parent)
        self._announcements.load(found.announcements)
        self._workers.adopt(found.workers, found.page_dir)
        living = [worker.number for worker in self._workers.living()]
        # Kill a dead rank's DataLoader workers, which hold its sockets open, and workers that were never
        # saved.
        ended = cleanup.end_strangers(found.page_dir, living)
        told = f"adopted workers {', '.join(map(str, living))} from" if living else "no workers remain from"
        more = f"; leftover processes killed: {ended}" if ended else ""
        log.warning("%s the previous agent%s", told, more)
        return found

    def begin(self, spec: JobSpec, page_dir: Path, socket: Path) -> None:
        """Lock the directory and start saving state. Raises OSError, or ValueError if another agent holds it."""
        cleanup.belongs_to(socket.parent, page_dir)
        if self._lock is None:
            self._lock = state_file.lock(page_dir)
            if self._lock is None:
                raise ValueError(f"another agent holds {page_dir}")
        if self._config.embedded:
            return
        self._peers.journals.keep_in(page_dir)
        self._memory = Memory(
            page_dir,
            node=self._config.node,
            run_dir=self._run_dir,
            token=self._config.token,
            spec=spec,
            socket=socket,
            describe=self._describe,
        )
        self._memory.now()

    def remember(self, *, at_once: bool = False) -> None:
        """Save the state after a change, immediately if `at_once` is set."""
        if self._memory is not None:
            (self._memory.now if at_once else self._memory.soon)()

    def conclude(self) -> None:
        """Stop saving. Call this before releasing the workers, or the next agent would see none and kill
        them.
        """
        if self._memory is not None:
            self._memory.conclude()

    def close(self) -> None:
        """Release the directory lock."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _describe(self) -> dict[str, Any]:
        return {
            "workers": self._workers.describe(),
            "announcements": self._announcements.to_state(),
            "peer": self._peers.address,
        }
