"""A node whose agent was elected: the controller in a process of its own, and where it is looked for afterwards."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from keepstep.agent.control.failover import where_moved
from keepstep.agent.workers import procfs
from keepstep.agent.workers.process import Process
from keepstep.config.addresses import Endpoint, parse_join
from keepstep.config.auth import Trust
from keepstep.ledger.rundir import RunDirectory, write_private

END_TIMEOUT_S = 30.0
LOOK_S = 0.5
ATTEMPTS = 5
BROKEN = 70  # its exit code after an error of Keepstep's own


def moved_to(run_dir: Path | None) -> Endpoint | None:
    """Where an earlier agent of this run directory has found the controller, if that has moved."""
    news = None if run_dir is None else where_moved(run_dir)
    return None if news is None else replace(parse_join(news.url)[0], named=False)


class ControllerHost:
    """A controller that this node's agent has started in a process of its own, and starts again should it be killed."""

    def __init__(self, trust: Trust, say: Callable[[str, str], None]) -> None:
        self._trust, self._say = trust, say
        self._process: Process | None = None
        self._watching: asyncio.Task[None] | None = None

    async def start(self, folder: Path) -> None:
        """Begin with what lies in `folder`. Raises OSError."""
        assert self._trust.token is not None
        write_private(folder / "token", self._trust.token)
        self._process = self._begin(folder)
        self._watching = asyncio.create_task(self._watch(folder))
        self._say(
            f"the controller is gone: this node takes its place (keepstep status --run {folder})", "warning"
        )

    def adopt(self, run_dir: Path, node: str) -> None:
        """Look after the one that an earlier agent of this node and run has started, if it lives."""
        for folder in run_dir.absolute().glob(
            "controller-*-*/"
        ):  # see DeputyDesk; nodes may share a directory
            its_node = folder.name.split("-", 2)[2]
            if its_node == node and (process := _living(folder)) is not None:
                self._process = process
                self._watching = asyncio.create_task(self._watch(folder))

    def _begin(self, folder: Path) -> Process:
        tls = self._trust.tls
        with (folder / "console.txt").open("ab") as console:
            return Process.start(
                [sys.executable, "-m", "keepstep", "controller", "--take-over", str(folder.absolute())],
                {**_without_settings(os.environ), **({} if tls is None else tls.environment())},
                directory=None,
                stdout=console.fileno(),
                stderr=console.fileno(),
                on_exit=lambda: None,
                group_ends_with_it=False,
            )

    async def _watch(self, folder: Path) -> None:
        """Nobody else has its ledger's newest entries, perhaps: it is worth some attempts."""
        for _ in range(ATTEMPTS):
            assert self._process is not None
            while not await self._process.wait(LOOK_S):
                pass
            code = self._process.status
            if code is None:  # it was adopted; a job that has ended leaves no address
                code = -1 if RunDirectory(folder).address_file.exists() else 0
            if code >= 0 and code != BROKEN:
                return
            self._say("the controller on this node was killed: it is started again", "warning")
            await asyncio.sleep(LOOK_S)
            self._process = self._begin(folder)

    async def end(self, *, over: bool) -> None:
        """This node leaves. `over`: the job has ended, and its controller ends by itself; else another node takes its place."""
        if self._process is None or self._watching is None:
            return
        self._watching.cancel()
        if not (over and await self._process.wait(END_TIMEOUT_S)):
            self._process.kill()
            await self._process.wait(END_TIMEOUT_S)


def _living(folder: Path) -> Process | None:
    """The controller of this folder, if its process runs on this machine."""
    address = RunDirectory(folder).address()
    if address is None or address.host:
        return None
    found, command = procfs.stat(address.pid), procfs.read(address.pid, "cmdline")
    if found is None or command is None or os.fsencode(folder) not in command.split(b"\0"):
        return None  # its number was given to another process
    return Process.adopt(address.pid, found.started, lambda: None)


def _without_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """The settings of a node are not the job's."""
    return {name: text for name, text in environ.items() if not name.startswith(("KEEPSTEP_", "PET_"))}
