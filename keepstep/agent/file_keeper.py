"""Restores the agent's directories and socket after a cleanup, and reports when that is impossible."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable

from keepstep.agent.adoption import Adoption
from keepstep.agent.tasks import tick
from keepstep.agent.workers.pool import NodeWorkers
from keepstep.agent.workers.runtime_dirs import ATTEMPTS, RuntimeDirs
from keepstep.agent.workers.server import WorkerSocket
from keepstep.core.events import Event, SelfCheckFailed, SelfCheckPassed
from keepstep.core.failure_reports import NODE_FILES
from keepstep.system.paths import exists

CHECK_INTERVAL_S = 1.0

log = logging.getLogger(__name__)


class FileKeeper:
    """Checks the directories periodically, and whenever a worker is about to need them."""

    def __init__(
        self,
        node: str,
        dirs: RuntimeDirs,
        workers: NodeWorkers,
        adoption: Adoption,
        send: Callable[[Event], None],
    ) -> None:
        self._node = node
        self._dirs = dirs
        self._workers = workers
        self._adoption = adoption
        self._send = send
        self._reported: set[int] = set()  # the workers whose check has failed

    async def run(self, socket: WorkerSocket) -> None:
        """Check until cancelled."""
        while True:
            with contextlib.suppress(OSError):  # workers can use the abstract address meanwhile
                if self.restore() and not exists(socket.path):
                    await socket.open_path()
            await tick(CHECK_INTERVAL_S)

    def restore(self) -> bool:
        """Restore the directories now, and return whether they can be used."""
        for _ in range(ATTEMPTS):
            try:
                for folder in self._dirs.restore():
                    log.warning("restored the files that something has removed from %s", folder)
                    if folder == self._dirs.segments:
                        self._adoption.restored(folder)
            except OSError as error:
                reason = (
                    f"{self._node} cannot start workers until it can restore a removed directory: {error}"
                )
                continue
            while self._reported:
                self._send(SelfCheckPassed(worker=self._reported.pop(), check=NODE_FILES))
            return True
        for worker in self._workers.living():
            if worker.number not in self._reported:
                self._reported.add(worker.number)
                self._send(SelfCheckFailed(worker=worker.number, check=NODE_FILES, reason=reason))
        return False
