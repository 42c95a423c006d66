"""A process is signalled and its exit is seen, whichever of the pidfd calls the kernel refuses."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import NoReturn

import pytest

from keepstep.agent.workers import pidfd, procfs
from keepstep.agent.workers.process import EXIT_POLL_S, Process
from tests.support.lanes import ROOT
from tests.support.waiting import wait_until_async

WAIT_S = 30.0
# The main thread ends, which makes the process look like a zombie. Another thread waits for the end of stdin.
HALF_ENDED = "import ctypes, os, threading; threading.Thread(target=os.read, args=(0, 1)).start(); ctypes.CDLL(None).pthread_exit(0)"


@pytest.fixture(autouse=True, params=[None, "open_process", "send_signal"])
def _refused_call(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*arguments: int) -> NoReturn:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    for module, name in ((os, "pidfd_open"), (os, "P_PIDFD"), (signal, "pidfd_send_signal")):
        monkeypatch.delattr(module, name, raising=False)  # as in conda's builds
    if request.param:
        monkeypatch.setattr(pidfd, request.param, refuse)


async def start(script: str, exits: list[str]) -> Process:
    streams = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    return await Process.start(
        ["sh", "-c", script], os.environ, directory=None, on_exit=lambda: exits.append(script), **streams
    )


def test_child_reports_its_exit_code_or_signal_once() -> None:
    async def scenario() -> None:
        exits: list[str] = []
        failing, sleeping = await start("exit 7", exits), await start("exec sleep 60", exits)
        assert await failing.wait(WAIT_S) and sleeping.alive
        sleeping.send(signal.SIGTERM)
        assert await sleeping.wait(WAIT_S)
        await asyncio.sleep(2 * EXIT_POLL_S)
        assert (failing.status, sleeping.status, len(exits)) == (7, -signal.SIGTERM, 2)

    asyncio.run(scenario())


def test_exit_is_seen_even_if_the_group_cannot_be_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> NoReturn:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    async def scenario() -> None:
        process = await start("exit 7", [])
        assert await process.wait(WAIT_S) and process.status == 7

    monkeypatch.setattr(procfs, "pids", refuse)
    asyncio.run(scenario())


async def start_with_slow_child(device: Path, delay_s: float) -> Process:
    """Start a process that exits with 7, and whose child keeps a lock on `device` for `delay_s` after its kill."""
    code = (
        f"import fcntl, os; from tests.support.slow_exit import fork_slow_child; file = open('{device}', 'w'); "
        f"fcntl.flock(file, fcntl.LOCK_EX); fork_slow_child({delay_s}); os._exit(7)"
    )
    return await start(f'cd {ROOT}; exec {sys.executable} -S -c "{code}"', [])


def is_locked(device: Path) -> bool:
    with device.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


@pytest.mark.slow
def test_process_is_alive_until_its_group_has_closed_its_files(tmp_path: Path) -> None:
    async def scenario() -> None:
        early: list[tuple[int | None, bool]] = []
        process = await start_with_slow_child(tmp_path / "device", 1.5)
        process.on_group_delay = lambda status: early.append((status, process.alive))
        assert await process.wait(WAIT_S) and not is_locked(tmp_path / "device")
        assert (process.status, process.leftovers, early) == (7, [], [(7, True)])

    asyncio.run(scenario())


@pytest.mark.slow
def test_group_that_outlasts_the_deadline_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        process = await start_with_slow_child(tmp_path / "device", 1.5)
        assert await process.wait(WAIT_S) and process.status == 7
        [child] = process.leftovers
        assert procfs.stat(child).group == process.pid and is_locked(tmp_path / "device")
        await wait_until_async(lambda: not is_locked(tmp_path / "device"), WAIT_S)

    monkeypatch.setattr("keepstep.agent.workers.process.GROUP_DEADLINE_S", 0.1)
    asyncio.run(scenario())


def test_adopted_process_is_alive_until_its_last_thread_ends() -> None:
    async def scenario(pid: int) -> None:
        started = procfs.stat(pid).started
        assert Process.adopt(pid, started + 1, pytest.fail) is None  # an earlier owner of the PID
        process = Process.adopt(pid, started, lambda: None)
        assert process is not None
        child.stdin.write(b"\n")
        await wait_until_async(lambda: procfs.stat(pid).state == "Z", WAIT_S)
        assert not await process.wait(2 * EXIT_POLL_S)
        process.send(signal.SIGTERM)
        assert await process.wait(WAIT_S)

    command = [sys.executable, "-S", "-c", f"input(); {HALF_ENDED}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, start_new_session=True) as child:
        try:
            asyncio.run(scenario(child.pid))
        finally:
            child.kill()
