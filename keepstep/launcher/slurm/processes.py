"""Child processes and signals of the programs that Slurm starts."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence

from keepstep.config.settings import DEFAULT_SIGNALS, STOP_SIGNALS
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_INTERNAL
from keepstep.platforms.slurm.container import SlurmContainer

KEEPSTEP = (sys.executable, "-m", "keepstep")
POLL_S = 0.2
MAX_RESTARTS = 5
_CRASH_SIGNALS = (signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS)


class Signals:
    """Records signals. Whether Slurm also signals the child processes depends on its ProctrackType."""

    def __init__(self) -> None:
        self.received: set[int] = set()
        for number in DEFAULT_SIGNALS:
            signal.signal(number, lambda number, _: self.received.add(number))

    @property
    def terminated(self) -> bool:
        return not self.received.isdisjoint(STOP_SIGNALS)


class Daemon:
    """A controller or an agent. Training continues while either is restarted."""

    def __init__(self, arguments: Sequence[str], container: SlurmContainer | None) -> None:
        self._command = [*(container.command(os.getcwd(), os.environ) if container else KEEPSTEP), *arguments]
        # srun turns a fatal signal into an exit code.
        self._crash_codes = {EXIT_INTERNAL, *(128 + number for number in _CRASH_SIGNALS if container)}
        self._restarts = 0
        self.process = self._start()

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
            status is not None
            and (status < 0 or status in self._crash_codes)
            and self._restarts < MAX_RESTARTS
        )

    def restart(self) -> None:
        self._restarts += 1
        self.process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        try:
            return subprocess.Popen(self._command, stdin=subprocess.DEVNULL)
        except OSError as error:
            raise UsageError(
                f"cannot run {self._command[0]} on {os.environ['SLURMD_NODENAME']} ({error.strerror}): "
                "install it, or load its module with --setup"
            ) from None
