"""Where this node's pages and its socket lie, made once and removed with all who use them.

An embedded agent has a guardian besides: should this process be killed, it removes them.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from keepstep.agent.guardian import Guardian
from keepstep.agent.workers import cleanup


class Folders:
    """Two folders: `pages` once the job is known, `sockets` before."""

    def __init__(self) -> None:
        self.pages: Path | None = None
        self.sockets: Path | None = None
        self._guardian: Guardian | None = None

    def take_over(self, pages: Path, sockets: Path) -> None:
        """Those of the agent before this one."""
        self.pages, self.sockets = pages, sockets

    def make_sockets(self) -> Path:
        """Where the socket shall be. Raises OSError."""
        self.sockets = self.sockets or cleanup.make_socket_dir()
        return self.sockets

    def make_pages(self, job: str, node: str) -> None:
        """Raises OSError, and ValueError when the job runs here already."""
        self.pages = cleanup.make_page_dir(job, node)

    def guard(self) -> None:
        """From now on they go with this process."""
        assert self.pages is not None and self.sockets is not None
        self._guardian = Guardian(self.pages, remove=(self.pages, self.sockets))

    def tidy(self, close: Callable[[], None]) -> None:
        """End whoever uses them, `close` the pages, remove both. Blocks for seconds at most."""
        if self.pages is not None:
            cleanup.end_users_of(self.pages)
            close()
        for folder in (self.pages, self.sockets):
            if folder is not None:
                cleanup.remove(folder)
        if self._guardian is not None:
            self._guardian.dismiss()
