"""What a running job has of its machine, and that nothing of it is there afterwards. Other jobs run at the same time."""

from __future__ import annotations

import contextlib
import os
import re
import time
from pathlib import Path

import psutil

from keepstep.ledger.rundir import RunDirectory
from keepstep.tools.local_job import LaunchedJob

SHARED_MEMORY = Path("/dev/shm")
MAPPED = re.compile(rf"{SHARED_MEMORY}/\S+")
GONE_S = 15.0


class Belongings:
    """Processes, sockets and shared memory of one job, gathered with each look."""

    def __init__(self) -> None:
        self.pages = SHARED_MEMORY  # the job's own folder in it, as soon as that is known
        self.sessions: dict[int, int] = {}  # of each process; what a worker has started is in the worker's
        self.files: set[Path] = set()

    def look(self, job: LaunchedJob) -> None:
        address = RunDirectory(job.run_dir).address()
        assert address is not None, job.last_output()
        self.pages = SHARED_MEMORY / f"keepstep-{address.job}"
        for process in self._processes():
            with contextlib.suppress(psutil.Error, OSError):
                maps = Path(f"/proc/{process.pid}/maps").read_text()
                self.files.update(map(Path, MAPPED.findall(maps)))
                if own_socket := process.environ().get("KEEPSTEP_SOCKET"):
                    self.files.add(Path(own_socket).parent)
                self.sessions[process.pid] = os.getsid(process.pid)

    def assert_gone(self) -> None:
        deadline = time.monotonic() + GONE_S
        while (alive := self._processes()) and time.monotonic() < deadline:
            time.sleep(0.05)
        assert not alive, alive
        shared = [
            file for file in SHARED_MEMORY.glob("torch_*") if int(file.name.split("_")[1]) in self.sessions
        ]
        left = [*shared, *(file for file in (self.pages, *self.files) if file.exists())]
        assert not left, left
        unix = Path("/proc/net/unix").read_text()
        listening = [file for file in self.files if f"{file}/" in unix]
        assert not listening, listening

    def _processes(self) -> list[psutil.Process]:
        """Workers, their data loaders, what they are forked from: by their environment, which a zombie has no more."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.environ().get("KEEPSTEP_PAGE", "").startswith(f"{self.pages}/"):
                    found.append(process)
        return found
