"""The directories for this node's shared-memory segments and socket.

They are restored after a cleanup. An embedded agent also starts a guardian process, which removes them if the agent is killed.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection
from pathlib import Path
from typing import TypeVar

from keepstep.agent.workers import cleanup, state_file
from keepstep.agent.workers.guardian import Guardian
from keepstep.agent.workers.kept_directory import KeptDirectory
from keepstep.wire.held_locks import NOTE_PREFIX

# The files of the segment directory that last as long as the job: the agent's, and what workers leave for spares.
_LASTING_FILES = (
    *(cleanup.OWNER, cleanup.CREATED_FILE, state_file.STATE_FILE, "journal-*"),
    *("sandbox-history", "spares-wait-at-start", "inductor-*", "self-test-*"),
)
# A cleanup that is still running may remove a directory while it is being created or restored.
ATTEMPTS = 3

T = TypeVar("T")


def repeat_if_removed(create: Callable[[], T]) -> T:
    """Call a function that creates files, and call it again if a cleanup removes their directory meanwhile."""
    for _ in range(ATTEMPTS - 1):
        with contextlib.suppress(FileNotFoundError):
            return create()
    return create()


class RuntimeDirs:
    """Owns the `sockets` directory, created at startup, and `segments`, created once the job is known."""

    def __init__(self) -> None:
        self.segments: Path | None = None
        self.sockets: Path | None = None
        self._guardian: Guardian | None = None
        self._kept: list[KeptDirectory] = []
        self._socket_lock: int | None = None

    def adopt_previous(self, segments: Path, sockets: Path) -> None:
        """Reuse the previous agent's directories."""
        self.segments, self.sockets = segments, sockets

    def make_sockets(self) -> Path:
        """Return the socket directory, creating it if needed. Raises OSError."""
        self.sockets = self.sockets or cleanup.make_socket_dir()
        copied = (cleanup.OWNER, cleanup.SEGMENT_DIR_FILE)
        folders = (self.sockets, self.sockets / "tmp")  # the second is for the scripts of replacements
        kept = KeptDirectory(self.sockets, folders=folders, copied=copied)
        self._kept.append(kept)
        repeat_if_removed(kept.restore)
        self._lock_sockets()
        return self.sockets

    def make_segments(self, job: str, node: str) -> None:
        """Create the segment directory. Raises OSError, or ValueError if the job already runs here."""
        self.segments = repeat_if_removed(lambda: cleanup.make_segment_dir(job, node))

    def keep_segments(self, worker_files: Callable[[], Collection[str]]) -> None:
        """Have `restore` cover the segment directory. `worker_files` returns the names of the workers' files."""
        assert self.segments is not None
        folders = (self.segments.parent, self.segments)
        kept = KeptDirectory(
            self.segments,
            folders=folders,
            copied=_LASTING_FILES,
            transient=[f"{NOTE_PREFIX}*"],
            linked=worker_files,
        )
        self._kept.insert(0, kept)

    def restore(self) -> list[Path]:
        """Put back what a cleanup has removed, and return the directories concerned. Raises OSError."""
        restored = [kept.root for kept in self._kept if kept.restore()]
        if self.sockets in restored:
            self._lock_sockets()
        return restored

    def _lock_sockets(self) -> None:
        """Lock the socket directory, so that systemd-tmpfiles skips it like the segment directory."""
        assert self.sockets is not None
        self._unlock_sockets()
        with contextlib.suppress(OSError):
            self._socket_lock = state_file.lock(self.sockets)

    def _unlock_sockets(self) -> None:
        if self._socket_lock is not None:
            os.close(self._socket_lock)
            self._socket_lock = None

    def stop_restoring(self) -> None:
        """Let go of the directories and their files."""
        self._unlock_sockets()
        while self._kept:
            self._kept.pop().close()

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
