"""`DecisionLog`: writes the controller's decisions to its log file in full, and to the console in brief."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from keepstep.core.actions import Log
from keepstep.escaping import for_log
from keepstep.system import private_files
from keepstep.system.file_thread import FileThread

FILE_NAME = "controller.log"
CLOSE_TIMEOUT_S = 2.0


class DecisionLog:
    """Takes the `Log` actions of a state machine. `write` never waits for the run directory's storage.

    Args:
        log_line: Prints a line on the console, given its text and level.
        is_verbose: Whether the console gets the full lines too.
    """

    def __init__(self, run_dir: Path, log_line: Callable[[str, str], None], *, is_verbose: bool) -> None:
        self._path = run_dir / FILE_NAME
        self._log_line = log_line
        self._is_verbose = is_verbose
        self._thread = FileThread("keepstep-decisions")
        self._thread.start()

    def write(self, line: Log) -> None:
        """Print a line, and queue it for the file."""
        shown = line.text if self._is_verbose or line.brief is None else line.brief
        if shown:
            self._log_line(shown, line.level)
        self._thread.run(partial(self._append, line, time.time()), len(line.text), waits=False)

    def close(self) -> None:
        """Write the queued lines, with a timeout."""
        self._thread.stop(CLOSE_TIMEOUT_S)

    def _append(self, line: Log, time_s: float) -> None:
        stamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time_s))
        text = "".join(f"{stamp} {line.level}: {part}\n" for part in for_log(line.text))
        # The ledger is in the same directory, and the job already reports when that cannot be written.
        with (
            contextlib.suppress(OSError),
            open(self._path, "a", encoding="utf-8", opener=private_files.opener) as file,
        ):
            file.write(text)
