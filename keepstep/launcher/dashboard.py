"""Offer a job's dashboard without running it until somebody connects.

The launcher only holds the listening socket. The first connection starts `python -m keepstep.dashboard`, which
inherits the socket and queries the controller like any other client, so it cannot block or crash the job.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import Callable
from dataclasses import replace

from keepstep.agent.workers.log_storage import LogStorage
from keepstep.config.addresses import Endpoint
from keepstep.controller.api.server import bind, connection_waits
from keepstep.dashboard.address import announcement, exposure_warning, page_url
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from keepstep.system import private_files
from keepstep.system.subprocesses import HelperProcess

MAX_CRASHES = 3
END_TIMEOUT_S = 4.0


class OnDemandDashboard:
    """The dashboard of the job in `run_dir`. Its failures are only warnings."""

    def __init__(self, run_dir: RunDirectory, log_line: Callable[[str, str], None]) -> None:
        self._run_dir, self._log_line = run_dir, log_line
        self._log_file = run_dir.path / "dashboard.log"
        self._listener: socket.socket | None = None
        self._task: asyncio.Task[None] | None = None
        self._process: HelperProcess | None = None

    async def start(self, endpoint: Endpoint, token: str) -> None:
        """Listen and announce the URL. The controller's address must be in the run directory already."""
        try:
            self._listener = await asyncio.to_thread(self._listen, endpoint)
        except UsageError as error:
            self._log_line(f"no dashboard: {error} (--dashboard)", "warning")
            return
        url, url_file = page_url(self._listener, token), self._run_dir.path / "dashboard.url"
        try:
            self._log_line(await asyncio.to_thread(announcement, url, url_file), "info")
        except OSError as error:
            self._log_line(f"cannot write {url_file} ({error.strerror}): use `keepstep dashboard`", "warning")
        if warning := exposure_warning(self._listener):
            self._log_line(warning, "warning")
        self._task = asyncio.create_task(self._supervise(self._listener, token), name="dashboard")

    async def close(self) -> None:
        """Stop listening. If a page is open, give it a moment to show how the job ended."""
        if self._listener is None:
            return
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})
        self._listener.close()
        if (process := self._process) is None:
            return
        for stop in (process.terminate, process.kill):
            with contextlib.suppress(ProcessLookupError, TimeoutError):
                stop()
                await asyncio.wait_for(process.wait(), END_TIMEOUT_S)

    def _listen(self, endpoint: Endpoint) -> socket.socket:
        """Prefer the port of an earlier controller in this directory, so that open pages reconnect."""
        if endpoint.port:
            return bind(endpoint.host, endpoint.port)
        saved = self._run_dir.path / "dashboard.port"
        with contextlib.suppress(OSError, ValueError):
            endpoint = replace(endpoint, port=int(saved.read_text()) % 65536)
        try:
            listener = bind(endpoint.host, endpoint.port)
        except UsageError:
            listener = bind(endpoint.host, 0)
        with contextlib.suppress(OSError):
            private_files.write(saved, f"{listener.getsockname()[1]}\n")
        return listener

    async def _supervise(self, listener: socket.socket, token: str) -> None:
        crashes, reason = 0, f"it keeps exiting, see {self._log_file}"
        try:
            while crashes < MAX_CRASHES:
                await connection_waits(listener)
                crashes += await self._serve(listener, token) != 0  # it exits with 0 when nobody looks
        except OSError as error:
            reason = f"it cannot be started: {error.strerror or error}"
        listener.close()
        self._log_line(f"the dashboard is off: {reason}; try `keepstep dashboard`", "warning")

    async def _serve(self, listener: socket.socket, token: str) -> int:
        """Run the dashboard's process and return its exit code."""
        async with LogStorage(self._run_dir.path).opened(self._log_file) as (log,):
            process = self._process = await HelperProcess.start(
                *(sys.executable, "-m", "keepstep.dashboard", str(listener.fileno()), str(self._run_dir)),
                stdin=asyncio.subprocess.PIPE,
                stdout=log,
                stderr=log,
                pass_fds=[listener.fileno()],
                env={**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
                start_new_session=True,  # Ctrl-C is for the job, whose end the page should show
            )
        assert process.stdin is not None
        process.stdin.write(f"{token}\n".encode())
        return await process.wait()
