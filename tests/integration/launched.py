"""Helpers that run `keepstep run` with fake workers and check that the job leaves nothing behind."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import psutil

from keepstep.ledger.rundir import Address, RunDirectory
from tests.support.job import KEEPSTEP, Job
from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[2]
FAKE = ROOT / "tests" / "integration" / "fake_worker.py"
DEADLINE_S = 60.0
TWO_AND_A_SPARE = ("--nproc-per-node", "2", "--spares", "1")
LONG = (str(FAKE), "--steps", "100000")


class FakeWorkerJob(Job):
    """One `keepstep run` process in its own session."""

    def __init__(
        self,
        folder: Path,
        *command: str,
        run_dir: Path | None = None,
        stdout: Any = None,
        program: Sequence[str] = ("-m", "keepstep"),
    ) -> None:
        super().__init__(run_dir or folder / "run", folder / "console.txt", DEADLINE_S)
        self.job = f"t{os.getpid()}-{time.monotonic_ns()}"
        self.console.write_bytes(b"")
        self.launch(
            [sys.executable, *program, "run", "--job", self.job, "--log-dir", str(self.run_dir), *command],
            {**os.environ, "PYTHONPATH": str(ROOT), "KEEPSTEP_PRELOAD": ""},  # these workers need no torch
            cwd=folder,
            **({"stdout": stdout} if stdout else {}),
        )

    def members(self) -> list[psutil.Process]:
        """Return this job's live processes, including the workers' children, found by environment."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if (
                    process.environ().get("KEEPSTEP_JOB") == self.job
                    and process.status() != psutil.STATUS_ZOMBIE
                ):
                    found.append(process)
        return found

    def worker(self, number: int) -> psutil.Process:
        """Return the process of worker `number`."""
        for process in self.members():
            with contextlib.suppress(psutil.Error):
                if process.environ()["KEEPSTEP_WORKER"] == str(number) and "fake_worker.py" in str(
                    process.cmdline()
                ):
                    return process
        raise AssertionError(f"no process of worker {number}:\n{self.output}")

    def address(self) -> Address:
        found = RunDirectory(self.run_dir).address()
        assert found is not None, self.output
        return found

    def ask(self, path: str, method: str = "GET", body: str | None = None, token: str | None = None) -> Any:
        address = self.address()
        connection = http.client.HTTPConnection(address.url.removeprefix("http://"), timeout=10)
        with contextlib.closing(connection):
            headers = {"Authorization": f"Bearer {address.token if token is None else token}"}
            connection.request(method, path, body, headers)
            answer = connection.getresponse()
            return answer.status, json.loads(answer.read())

    def until(self, condition: Callable[[], Any], what: str = "a condition", **options: Any) -> Any:
        """Poll more often than for real workers, since these start within milliseconds."""
        return super().until(condition, what, poll_s=0.02, **options)

    def training(self) -> bool:
        """Return whether setup has finished and the spares are idle."""
        if RunDirectory(self.run_dir).address() is None:
            return False
        _, status = self.ask("/api/status")
        return status["state"] == "running" and all(one["state"] != "starting" for one in status["workers"])

    def end(self, timeout_s: float = DEADLINE_S) -> int:
        return self.exit_codes(timeout_s)[0]

    def incidents(self, *arguments: str) -> Any:
        """Run `keepstep incidents --json` and return the parsed output."""
        command = [*KEEPSTEP, "incidents", "--run", str(self.run_dir), *arguments, "--json"]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=True)
        return json.loads(done.stdout)


def assert_cleaned_up(job: FakeWorkerJob) -> None:
    """Assert that no process, shared memory, socket, address file or token file remains."""
    wait_until(lambda: not job.members(), 15, "all processes to exit", poll_s=0.05, details=job.members)
    assert not [name for name in os.listdir("/dev/shm") if job.job in name]
    unix = Path("/proc/net/unix").read_text()
    assert job.job not in unix
    assert not RunDirectory(job.run_dir).address_file.exists()
    assert not RunDirectory(job.run_dir).token_file.exists()
