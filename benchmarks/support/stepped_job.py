"""A job such as `workloads/trainer_job.py` that trains only when told to, one step at a time."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil

SCRIPT = Path(__file__).resolve().parents[1] / "workloads" / "trainer_job.py"
RANKS = 2
STEP_TIMEOUT_S = 600.0
STOP_TIMEOUT_S = 60.0
QUIET_CPU_S = 0.2
MAX_REPORT_BYTES = 1 << 16
PAUSE_S = 2.0  # for the other rank to reach the point at which it needs a paused one
TORCHRUN = ("torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1", "--max-restarts", "1")
KEEPSTEP = ("keepstep", "run", "--log-dir", "run", "--spares", "1")


class SteppedJob:
    """A running job. Between calls, its ranks wait at the end of step `step`, and `reports` has what they sent.

    A rank that pauses within a step is killed, once per step. `killed_s` has the Unix times of those kills, by step.
    """

    def __init__(self, folder: Path, process: subprocess.Popen[bytes], listener: socket.socket) -> None:
        self.folder = folder
        self.step = 0
        self.reports: dict[int, dict[str, Any]] = {}
        self.killed_s: dict[int, float] = {}
        self._process = process
        self._listener = listener
        self._waiting: list[socket.socket] = []

    def advance(self, *, kill_after_s: float | None = None) -> float:
        """Run one step and return its duration, or the time from killing rank 1 to the end of the step."""
        self.release()
        if kill_after_s is not None:
            time.sleep(kill_after_s)
            os.kill(self.reports[1]["pid"], signal.SIGKILL)
        began_s = time.monotonic()
        self.step, self.reports = self.step + 1, {}
        while len(self.reports) < RANKS:
            connection = self._accept(began_s + STEP_TIMEOUT_S)
            report = json.loads(connection.recv(MAX_REPORT_BYTES))
            if report.get("is_paused"):
                if report["step"] not in self.killed_s:
                    time.sleep(PAUSE_S)
                    os.kill(report["pid"], signal.SIGKILL)
                    self.killed_s[report["step"]] = time.time()
                connection.close()
            elif report["step"] < self.step:  # repeated after a failure
                connection.close()
            else:
                self.reports[report["rank"]] = report
                self._waiting.append(connection)
        return time.monotonic() - began_s

    def advance_to(self, step: int) -> None:
        """Train until the end of `step`."""
        while self.step < step:
            self.advance()

    def release(self) -> None:
        """Let the waiting ranks continue."""
        while self._waiting:
            self._waiting.pop().close()

    def is_quiet(self) -> bool:
        """Watch the waiting job for two seconds, and return whether it has left the cores idle."""
        before_s = self._cpu_s()
        time.sleep(2.0)
        return abs(self._cpu_s() - before_s) < QUIET_CPU_S

    def _cpu_s(self) -> float:
        total_s = 0.0
        for process in psutil.Process(self._process.pid).children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                total_s += sum(process.cpu_times()[:4])  # with that of its finished children
        return total_s

    def status(self) -> Any:
        """Return the output of `keepstep status --json`."""
        command = [sys.executable, "-m", "keepstep", "status", "--json", str(self.folder / "run")]
        return json.loads(subprocess.run(command, capture_output=True, check=True, timeout=60).stdout)

    def rank_memory_mb(self) -> float:
        """Return the mean resident memory of the ranks."""
        return (
            sum(psutil.Process(one["pid"]).memory_info().rss for one in self.reports.values()) / RANKS / 1e6
        )

    def _accept(self, deadline_s: float) -> socket.socket:
        while self._process.poll() is None and time.monotonic() < deadline_s:
            with contextlib.suppress(TimeoutError):
                return self._listener.accept()[0]
        output = (self.folder / "output").read_text(errors="replace")
        raise RuntimeError(f"the job did not finish step {self.step}:\n{output[-12000:]}")


@contextlib.contextmanager
def stepped_job(
    folder: Path, launcher: Sequence[str], arguments: Sequence[str], script: Path = SCRIPT
) -> Iterator[SteppedJob]:
    """Start the job with `python -m LAUNCHER...` in the new directory `folder`, and stop it afterwards."""
    folder.mkdir()
    address = str(folder.with_suffix(".sock"))
    command = [
        sys.executable,
        "-m",
        *launcher,
        "--nproc-per-node",
        str(RANKS),
        str(script),
        address,
        *arguments,
    ]
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
        open(folder / "output", "wb") as output,
    ):
        listener.bind(address)
        listener.listen()
        listener.settimeout(1.0)
        # The CUDA stub is loaded through the inherited path.
        paths = filter(None, (str(SCRIPT.parents[2]), os.environ.get("PYTHONPATH")))
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(paths)}
        process = subprocess.Popen(
            command, cwd=folder, env=environment, stdout=output, stderr=subprocess.STDOUT
        )
        job = SteppedJob(folder, process, listener)
        try:
            yield job
        finally:
            process.terminate()
            try:
                process.wait(STOP_TIMEOUT_S)
            finally:
                process.kill()
                job.release()
