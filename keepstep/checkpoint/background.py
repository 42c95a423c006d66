"""Write a part of a checkpoint on a thread while training continues."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from keepstep import clock
from keepstep.checkpoint.manifest import CheckpointError
from keepstep.checkpoint.writer import CheckpointPart, write_part


class WriteResult(NamedTuple):
    """The size of a part that was written, or why it was not."""

    size_bytes: int = 0
    error: str | None = None


Done = Callable[[WriteResult], None]


def describe_error(error: BaseException) -> str:
    """Return one line that says why a save failed."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.strerror}: {error.filename}" if error.filename else error.strerror
    text = str(error).partition("\n")[0]
    return text if isinstance(error, CheckpointError) else f"{type(error).__name__}: {text}"


def _made(part: CheckpointPart | Callable[[], CheckpointPart]) -> CheckpointPart:
    return part if isinstance(part, CheckpointPart) else part()


class BackgroundWriter:
    """Runs one write at a time, so that at most one copy of the state waits in host memory."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._writing = False

    @property
    def busy(self) -> bool:
        """Whether a write is running. It is false by the time that the write's `done` is called."""
        return self._writing

    def start(self, path: Path, part: CheckpointPart | Callable[[], CheckpointPart], done: Done) -> None:
        """Start to write `part`, or what it returns on the thread. `done` is called exactly once in any case."""
        if self._writing:
            done(WriteResult(error="the previous checkpoint is still being written"))
            return
        # A daemon, because a write to an unresponsive file system must not keep the process alive.
        thread = threading.Thread(
            target=self._run, args=(path, [part], done), name="keepstep-checkpoint", daemon=True
        )
        self._writing = True
        try:
            thread.start()
        except RuntimeError as error:
            self._writing = False
            done(WriteResult(error=describe_error(error)))
        else:
            self._thread = thread

    def wait(self, timeout_s: float) -> bool:
        """Wait until the write has ended and reported. Returns False after `timeout_s`."""
        return self._thread is None or clock.join(self._thread, timeout_s)

    def _run(
        self, path: Path, parts: list[CheckpointPart | Callable[[], CheckpointPart]], done: Done
    ) -> None:
        try:
            # The part is popped, so that its copy of the state is freed before the report.
            result = WriteResult(size_bytes=write_part(path, _made(parts.pop())))
        except Exception as error:
            result = WriteResult(error=describe_error(error))
        self._writing = False
        done(result)
