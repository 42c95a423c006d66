"""The locks that a killed process leaves in a shared cache are removed, and no others."""

from __future__ import annotations

import dataclasses
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from keepstep.agent.workers import cleanup, procfs, stale_locks
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

PRELUDE = """
import importlib.util, os, runpy, subprocess, sys, types, filelock
from keepstep.patching.patches import Patches
from keepstep.transparent import sandbox
from keepstep.transparent.integrations.file_locks import INTEGRATIONS
# Importing torch would take seconds.
source = os.path.dirname(importlib.util.find_spec("torch").origin) + "/utils/file_baton.py"
file_baton = types.SimpleNamespace(**runpy.run_path(source))
if os.environ["KEEPSTEP_SANDBOX"]:
    sandbox.enter()
for integration, module in zip(INTEGRATIONS, (file_baton, filelock)):
    integration.adapters[0].install(module, Patches())
baton = file_baton.FileBaton("cache/lock")
"""
BATON = "assert baton.try_acquire()"
SOFT = "held = filelock.SoftFileLock('cache/lock').acquire()"
WAITER = """
wait = baton.wait
baton.wait = lambda: (print("ready"), wait())
if builds := baton.try_acquire():
    baton.release()
sys.exit(10 + builds)
"""
Start = Callable[..., subprocess.Popen[str]]
LOCK = Path("cache/lock")


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Return a function that runs code in a worker, which then waits for a line and releases its baton."""
    monkeypatch.chdir(tmp_path)
    for name in ("cache", "segments", "sockets"):
        os.mkdir(name)
    variables = {
        "TORCH_EXTENSIONS_DIR": f"{tmp_path}/cache",
        "KEEPSTEP_PAGE": f"{tmp_path}/segments/worker-1",
        "KEEPSTEP_SOCKET": f"{tmp_path}/sockets/agent",
    }
    processes = []

    def run(code: str, sandbox: str = "") -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [sys.executable, "-uc", f"{PRELUDE}\n{code}\nprint('ready'); input(); baton.release()"],
            env=os.environ | variables | {"KEEPSTEP_SANDBOX": sandbox},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        processes.append(process)
        assert process.stdout.readline() == "ready\n"
        return process

    yield run
    for process in processes:
        with process:
            process.kill()


def sweep() -> bool:
    """Return whether the lock is gone afterwards."""
    stale_locks.sweep(Path("segments").absolute())
    return not LOCK.exists()


def kill(process: subprocess.Popen[str]) -> None:
    process.kill()
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)


@pytest.mark.parametrize(("code", "sandbox"), [(BATON, "auto"), (BATON, "redirect"), (SOFT, "auto")])
def test_lock_is_removed_once_its_holder_is_dead(start: Start, code: str, sandbox: str) -> None:
    holder = start(code, sandbox)
    assert not sweep()
    kill(holder)
    assert sweep()


def test_end_of_the_job_removes_the_lock(start: Start) -> None:
    kill(start(BATON))
    cleanup.remove(Path("segments").absolute())
    assert not LOCK.exists()


def test_later_lock_of_the_same_name_stays(start: Start) -> None:
    kill(start(BATON))
    LOCK.unlink()
    start(BATON)
    assert not sweep()


def test_kernel_lock_and_the_scripts_own_lock_stay(start: Start) -> None:
    kill(start("held = filelock.FileLock('cache/lock').acquire(), filelock.SoftFileLock('own').acquire()"))
    assert not sweep()
    assert Path("own").exists()


def orphaned_compiler(start: Start, environment: str = "None") -> int:
    compiler = f"subprocess.Popen(['sleep', '100'], process_group=0, env={environment}).pid"
    kill(start(f"{BATON}; open('pid', 'w').write(str({compiler}))"))
    return int(Path("pid").read_text())


def has_ended(pid: int) -> bool:
    found = procfs.stat(pid)
    return found is None or found.ending or found.state == "Z"


def test_compiler_ends_before_the_lock_is_removed(start: Start) -> None:
    compiler = orphaned_compiler(start)
    wait_until(sweep, 30)
    assert has_ended(compiler)


def test_lock_stays_while_a_compiler_is_being_loaded(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    compiler = orphaned_compiler(start)
    stat = procfs.stat
    loading = dataclasses.replace(stat(compiler), has_program=False)
    with monkeypatch.context() as patches:
        patches.setattr(procfs, "stat", lambda pid: loading if pid == compiler else stat(pid))
        patches.setattr(procfs, "environment", lambda pid: {})
        assert not sweep()
    wait_until(sweep, 30)
    assert has_ended(compiler)


def test_process_without_an_environment_does_not_keep_the_lock(start: Start) -> None:
    stranger = orphaned_compiler(start, environment="{}")
    wait_until(sweep, 30)
    assert not has_ended(stranger)
    os.kill(stranger, signal.SIGKILL)


@pytest.mark.parametrize("is_killed", [True, False])
def test_waiter_builds_only_if_the_holder_was_killed(start: Start, is_killed: bool) -> None:
    holder = start(BATON)
    waiter = start(WAITER)
    if is_killed:
        kill(holder)
        sweep()
    else:
        holder.communicate("\n", timeout=30)
    assert waiter.wait(30) == 10 + is_killed
    assert os.listdir("cache") == os.listdir("segments") == []
