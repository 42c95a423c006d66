"""Child processes and signals of the programs that Slurm starts."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Sequence

from keepstep.config.settings import DEFAULT_SIGNALS, STOP_SIGNALS
from keepstep.exit_codes import EXIT_INTERNAL

KEEPSTEP = (sys.executable, "-m", "keepstep")
POLL_S = 0.2
MAX_RESTARTS = 5


class Signals:
    """Records signals instead of forwarding them, because Slurm signals the child processes too."""

    def __init__(self) -> None:
        self.received: set[int] = set()
        for number in DEFAULT_SIGNALS:
            signal.signal(number, lambda number, _: self.received.add(number))

    @property
    def terminated(self) -> bool:
        return not self.received.isdisjoint(STOP_SIGNALS)


class Daemon:
    """A controller or an agent. Training continues while either is restarted."""

    def __init__(self, arguments: Sequence[str]) -> None:
        self._command = [*KEEPSTEP, *arguments]
        self._restarts = 0
        self.process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL)

    @property
    def exit_code(self) -> int | None:
        """The exit code as a shell reports it, or None while the process runs."""
        status = self.process.poll()
        return status if status is None or status >= 0 else 128 - status

    @property
    def can_restart(self) -> bool:
        """Whether the process has crashed, and has not done so too often."""
        status = self.process.poll()
        return (
            status is not None and (status < 0 or status == EXIT_INTERNAL) and self._restarts < MAX_RESTARTS
        )

    def restart(self) -> None:
        self._restarts += 1
        self.process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL)
