"""The directories for this node's shared-memory segments and socket.

An embedded agent also starts a guardian process, which removes them if the agent is killed.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from keepstep.agent.workers import cleanup
from keepstep.agent.workers.guardian import Guardian


class RuntimeDirs:
    """Owns the `sockets` directory, created at startup, and `segments`, created once the job is known."""

    def __init__(self) -> None:
        self.segments: Path | None = None
        self.sockets: Path | None = None
        self._guardian: Guardian | None = None

    def adopt_previous(self, segments: Path, sockets: Path) -> None:
        """Reuse the previous agent's directories."""
        self.segments, self.sockets = segments, sockets

    def make_sockets(self) -> Path:
        """Return the socket directory, creating it if needed. Raises OSError."""
        self.sockets = self.sockets or cleanup.make_socket_dir()
        return self.sockets

    def make_segments(self, job: str, node: str) -> None:
        """Create the segment directory. Raises OSError, or ValueError if the job already runs here."""
        self.segments = cleanup.make_segment_dir(job, node)

    def guard(self) -> None:
        """Start a guardian that removes the directories when this process dies."""
        assert self.segments is not None and self.sockets is not None
        self._guardian = Guardian(self.segments, remove=(self.segments, self.sockets))

    def clean_up(self, close: Callable[[], None]) -> None:
        """Kill the processes that use the directories, call `close`, and remove both. May block for seconds."""
        if self.segments is not None:
            cleanup.kill_users_of(self.segments)
            close()
        for folder in (self.segments, self.sockets):
            if folder is not None:
                cleanup.remove(folder)
        if self._guardian is not None:
            self._guardian.dismiss()
