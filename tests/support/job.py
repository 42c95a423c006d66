"""`Job`, which starts and observes a `keepstep run`. For a controller with separate agents, see cluster.py."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from keepstep.client.job import status_of
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader
from keepstep.tools.local_job import processes_with
from tests.support.stuck_jobs import save_stacks
from tests.support.waiting import wait_until

T = TypeVar("T")
KEEPSTEP = (sys.executable, "-m", "keepstep")


def spawn(
    command: Sequence[str], console: Path, environment: Mapping[str, str], **options: Any
) -> subprocess.Popen[bytes]:
    """Start a command in its own session, and append its output to `console`. `options` are those of Popen."""
    with console.open("ab") as output:
        defaults = {"stdin": subprocess.DEVNULL, "stdout": output, "start_new_session": True}
        return subprocess.Popen(command, env=environment, stderr=subprocess.STDOUT, **defaults | options)


def read_ledger(run_dir: Path, kind: str | None = None) -> list[dict[str, Any]]:
    """Return the bodies of the ledger entries of one kind (default: all), oldest first."""
    with LedgerReader(RunDirectory(run_dir).ledger) as ledger:
        return [entry.value() for entry in ledger.entries() if kind in (None, entry.kind)]


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


class Job:
    """The launchers of a job, which share a run directory and a console file. The first hosts the controller.

    Args:
        timeout_s: The limit for each wait.
    """

    def __init__(self, run_dir: Path, console: Path, timeout_s: float) -> None:
        self.run_dir, self.console, self.timeout_s = run_dir, console, timeout_s
        self.launchers: list[subprocess.Popen[bytes]] = []

    def launch(
        self, command: Sequence[str], environment: Mapping[str, str], **options: Any
    ) -> subprocess.Popen[bytes]:
        """Start one more launcher. `options` are those of Popen."""
        self.launchers.append(spawn(command, self.console, environment, **options))
        return self.launchers[-1]

    @property
    def process(self) -> subprocess.Popen[bytes]:
        return self.launchers[0]

    @property
    def output(self) -> str:
        return self.console.read_text(errors="replace")

    def status(self) -> dict[str, Any]:
        return status_of(RunDirectory(self.run_dir))

    def ledger(self, kind: str | None = None) -> list[dict[str, Any]]:
        return read_ledger(self.run_dir, kind)

    def until(self, condition: Callable[[], T | None], what: str = "a condition", **options: Any) -> T:
        """Call `wait_until`, but fail as soon as the first launcher has exited."""
        return wait_until(
            condition,
            self.timeout_s,
            what,
            ended=lambda: self.process.poll() is not None,
            details=lambda: self.output,
            **{"poll_s": 0.05, **options},
        )

    def exit_codes(self, timeout_s: float | None = None) -> list[int]:
        """Wait for all launchers to exit."""
        try:
            return [launcher.wait(timeout_s or self.timeout_s) for launcher in self.launchers]
        except subprocess.TimeoutExpired:
            save_stacks(processes_with(KEEPSTEP_RUN_DIR=str(self.run_dir)), self.run_dir)
            raise AssertionError(f"the job did not end:\n{self.output}") from None
