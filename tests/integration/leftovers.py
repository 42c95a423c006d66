"""Track a job's resources and check that they are released, while other jobs run on the same machine."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

import psutil

from keepstep.ledger.rundir import RunDirectory
from keepstep.tools.local_job import LaunchedJob
from tests.support.waiting import wait_until

SHARED_MEMORY = Path("/dev/shm")
MAPPED = re.compile(rf"{SHARED_MEMORY}/\S+")
GONE_S = 15.0


class JobResources:
    """The processes, sockets and shared memory of one job, accumulated by `collect`."""

    def __init__(self) -> None:
        self.segments = SHARED_MEMORY  # replaced by the job's own directory once it is known
        self.sessions: dict[int, int] = {}  # session id by pid; a worker's children share its session
        self.files: set[Path] = set()

    def collect(self, job: LaunchedJob) -> None:
        address = RunDirectory(job.run_dir).address()
        assert address is not None, job.last_output()
        self.segments = SHARED_MEMORY / f"keepstep-{address.job}"
        for process in self._processes():
            with contextlib.suppress(psutil.Error, OSError):
                maps = Path(f"/proc/{process.pid}/maps").read_text()
                self.files.update(map(Path, MAPPED.findall(maps)))
                if own_socket := process.environ().get("KEEPSTEP_SOCKET"):
                    self.files.add(Path(own_socket).parent)
                self.sessions[process.pid] = os.getsid(process.pid)

    def assert_gone(self) -> None:
        wait_until(
            lambda: not self._processes(),
            GONE_S,
            "all processes to exit",
            poll_s=0.05,
            details=self._processes,
        )
        shared = [
            file for file in SHARED_MEMORY.glob("torch_*") if int(file.name.split("_")[1]) in self.sessions
        ]
        left = [*shared, *(file for file in (self.segments, *self.files) if file.exists())]
        assert not left, left
        unix = Path("/proc/net/unix").read_text()
        listening = [file for file in self.files if f"{file}/" in unix]
        assert not listening, listening

    def _processes(self) -> list[psutil.Process]:
        """Return the workers, loader processes and fork servers, found by environment (so no zombies)."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.environ().get("KEEPSTEP_PAGE", "").startswith(f"{self.segments}/"):
                    found.append(process)
        return found
