"""Run and supervise the replacement controller on the node that was elected in a failover."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from keepstep.agent.control.failover import read_controller_move, read_followers
from keepstep.agent.workers import procfs
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.agent.workers.process import Process
from keepstep.client.discovery import find_successor
from keepstep.config.addresses import Endpoint, parse_join
from keepstep.config.auth import Credentials
from keepstep.config.variables import VERBOSE_VARIABLE
from keepstep.core.failover.messages import ControllerMoved
from keepstep.exit_codes import EXIT_INTERNAL
from keepstep.ledger.rundir import RunDirectory
from keepstep.system import private_files
from keepstep.system.event_loop import result_within

END_TIMEOUT_S = 30.0
READ_WAIT_S = 5.0  # for what an earlier agent has left in the run directory
RETRY_S = 5.0
POLL_S = 0.5
ATTEMPTS = 5


async def moved_to(run_dir: Path | None) -> Endpoint | None:
    """Return the controller's new endpoint, if an earlier agent in this run directory saw a failover."""
    return _endpoint_of(
        None if run_dir is None else await result_within(READ_WAIT_S, read_controller_move, run_dir)
    )


async def ask_followers(run_dir: Path | None, trust: Credentials) -> Endpoint | None:
    """Return the controller's endpoint after a failover that happened while this node had no agent.

    The new controller announces itself at the previous agent's port, so a restarted agent has to ask.
    """
    job, peers = (
        ("", []) if run_dir is None else await result_within(READ_WAIT_S, read_followers, run_dir) or ("", [])
    )
    return _endpoint_of(await find_successor(peers, job, 0, trust))


def _endpoint_of(moved: ControllerMoved | None) -> Endpoint | None:
    return None if moved is None else replace(parse_join(moved.url)[0], named=False)


class ControllerHost:
    """Runs a controller in a separate process, and restarts it if it is killed."""

    def __init__(self, trust: Credentials, log_line: Callable[[str, str], None]) -> None:
        self._trust, self._log_line = trust, log_line
        self._process: Process | None = None
        self._watching: asyncio.Task[None] | None = None

    async def start(self, folder: Path) -> None:
        """Start a controller from the failover state in `folder`. Raises OSError."""
        assert self._trust.token is not None
        await asyncio.to_thread(private_files.replace, folder / "token", self._trust.token, is_secret=True)
        self._process = await self._spawn(folder)
        self._watching = asyncio.create_task(self._watch(folder))
        self._log_line(
            f"the controller is down: this node is replacing it (keepstep status --run {folder})", "warning"
        )

    async def adopt(self, run_dir: Path, node: str) -> None:
        """Supervise a controller that an earlier agent of this node started, if it is still running."""
        found = await result_within(READ_WAIT_S, _find_processes, run_dir, node) or {}
        for folder, (pid, started) in found.items():
            if (process := Process.adopt(pid, started, lambda: None)) is not None:
                self._process = process
                self._watching = asyncio.create_task(self._watch(folder))

    async def _spawn(self, folder: Path) -> Process:
        tls = self._trust.tls
        async with LogStorage(folder).opened(folder / "console.txt") as (console,):
            return await Process.start(
                [sys.executable, "-m", "keepstep", "controller", "--take-over", str(folder.absolute())],
                {**_without_settings(os.environ), **({} if tls is None else tls.environment())},
                directory=None,
                stdout=console,
                stderr=console,
                on_exit=lambda: None,
                kill_group_on_exit=False,
            )

    async def _watch(self, folder: Path) -> None:
        """Restart the controller a few times, because it may hold the only copy of the newest entries."""
        for _ in range(ATTEMPTS):
            assert self._process is not None
            while not await self._process.wait(POLL_S):
                pass
            code = self._process.status
            if code is None:  # an adopted process has no exit code, but a finished job removes its address
                code = -1 if await asyncio.to_thread(os.path.exists, RunDirectory(folder).address_file) else 0
            if code >= 0 and code != EXIT_INTERNAL:
                return
            self._log_line("the controller on this node was killed: restarting it", "warning")
            await asyncio.sleep(POLL_S)
            while not self._process.alive:
                try:
                    self._process = await self._spawn(folder)
                except OSError as error:
                    self._log_line(f"cannot restart the controller yet: {error}", "warning")
                    await asyncio.sleep(RETRY_S)

    async def end(self, *, over: bool) -> None:
        """Stop the controller when this node leaves.

        If the job is `over`, wait for the controller to exit. Otherwise kill it, and another node replaces
        it.
        """
        if self._process is None or self._watching is None:
            return
        self._watching.cancel()
        if not (over and await self._process.wait(END_TIMEOUT_S)):
            self._process.kill()
            await self._process.wait(END_TIMEOUT_S)


def _find_processes(run_dir: Path, node: str) -> dict[Path, tuple[int, int]]:
    # Named by the agent at failover; nodes may share a run directory.
    return {
        folder: process
        for folder in run_dir.absolute().glob("controller-*-*/")
        if folder.name.split("-", 2)[2] == node and (process := _find_process(folder)) is not None
    }


def _find_process(folder: Path) -> tuple[int, int] | None:
    """Return the PID and start time of this folder's controller, if it is running on this machine."""
    address = RunDirectory(folder).address()
    if address is None or address.host:
        return None
    found, command = procfs.stat(address.pid), procfs.read(address.pid, "cmdline")
    if found is None or command is None or os.fsencode(folder) not in command.split(b"\0"):
        return None  # the PID was reused
    return address.pid, found.started


def _without_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Remove this node's settings, which must not override the job's."""
    return {
        name: text
        for name, text in environ.items()
        if name == VERBOSE_VARIABLE or not name.startswith(("KEEPSTEP_", "PET_"))
    }
