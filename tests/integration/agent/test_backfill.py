"""Backfill jobs on a real agent: their device, their log and the cleanup of all their processes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.workers import cleanup, procfs
from keepstep.agent.workers.guardian import Guardian
from keepstep.core.actions import AssignGpus, StartBackfill, StopBackfill
from keepstep.core.events import BackfillEnded
from keepstep.wire.messages import Stop
from tests.unit.monitor.sources.test_nvml import compile_library

# Exits on SIGTERM. It starts a child that exits slowly and a daemon in a session of its own.
FAMILY = textwrap.dedent("""
    import os, signal, subprocess, sys, time
    SLOW = "import signal, sys, time; signal.signal(signal.SIGTERM, lambda *_: (time.sleep(0.3), print('saved', flush=True), sys.exit(0)));"
    child = subprocess.Popen([sys.executable, "-u", "-c", SLOW + "print('child', flush=True); time.sleep(300)"])
    daemon = subprocess.Popen(["sleep", "300"], start_new_session=True)
    print("daemon", daemon.pid, os.getpriority(os.PRIO_PROCESS, 0), os.environ.get("CUDA_VISIBLE_DEVICES"), flush=True)
    print({name: value for name, value in os.environ.items() if name.startswith("KEEPSTEP_")}, flush=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
    print("ready", flush=True)
    time.sleep(300)
""")  # fmt: skip


def fill(number: int, code: str, *, run: int = 1, resume: bool = False) -> StartBackfill:
    command = (sys.executable, "-u", "-c", code)
    return StartBackfill(
        fill=number, run=run, node="node-a", slot=2, command=command, directory="/", resume=resume
    )


def log(n: Any, number: int = 1) -> str:
    path = n.run_dir / "fill" / f"fill-{number}.log"
    return path.read_text() if path.exists() else ""


def gone(pid: int) -> bool:
    found = procfs.stat(pid)
    return found is None or found.state in "ZX"


def test_stop_gives_all_descendants_the_grace_period_and_waits_for_them(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2")

    async def scenario() -> None:
        async with node("pass", fill_grace_s=15.0) as n:
            await n.send(fill(1, FAMILY, run=2, resume=True))
            await n.until(lambda: "ready" in log(n) and "child" in log(n), "the backfill job did not start")
            words = next(line for line in log(n).splitlines() if line.startswith("daemon")).split()
            daemon = int(words[1])
            assert words[2:] == ["19", "2"], "wrong priority or device"
            shown = log(n)
            assert "'KEEPSTEP_RESUME': '1'" in shown and "'KEEPSTEP_SLOT': '2'" in shown
            assert n.token not in shown and "SOCKET" not in shown
            await n.send(
                StopBackfill(fill=1, run=1, node="node-a")
            )  # names an earlier run, so the current one is unaffected
            await n.event(BackfillEnded, fill=1, run=1)
            assert not gone(daemon)
            await n.send(StopBackfill(fill=1, run=2, node="node-a"))
            ended = await n.event(BackfillEnded, fill=1, run=2)
            assert ended.status == 3 and "saved" in log(n), "the child must get the grace period too"
            assert gone(daemon), "a child in a session of its own was left"

    asyncio.run(scenario())


def test_job_that_ignores_sigterm_is_killed_after_the_grace_period(node: Any) -> None:
    stubborn = (
        "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('ready'); time.sleep(300)"
    )

    async def scenario() -> None:
        async with node("pass", fill_grace_s=0.6) as n:
            await n.send(fill(1, stubborn))
            await n.until(lambda: "ready" in log(n), "the backfill job did not start")
            await n.send(StopBackfill(fill=1, run=1, node="node-a"))
            ended = await n.event(BackfillEnded, fill=1)
            assert ended.status == -signal.SIGKILL and ended.waited_s >= 0.6

    asyncio.run(scenario())


def test_stopped_job_is_killed_without_waiting(node: Any) -> None:
    async def scenario() -> None:
        async with node("pass", fill_grace_s=60.0) as n:
            await n.send(fill(1, "import os, time; print('pid', os.getpid()); time.sleep(300)"))
            await n.until(lambda: log(n).endswith("\n"), "the backfill job did not start")
            pid = int(log(n).split()[1])
            os.kill(pid, signal.SIGSTOP)
            await n.until(lambda: procfs.stat(pid).state == "T", "not stopped")
            await n.send(StopBackfill(fill=1, run=1, node="node-a"))
            assert (await n.event(BackfillEnded, fill=1)).status == -signal.SIGKILL

    asyncio.run(scenario())


DRIVER = """
import os, sys, time
from pathlib import Path
from keepstep.agent.workers.backfill import why_gpu_stays_busy
state = Path(os.environ["FAKE_NVML"])
state.write_text("gpus 2\\n0.process 70\\n1.process 71\\n")
print(why_gpu_stays_busy("1", {71, 72}, 0.1))
print(why_gpu_stays_busy("GPU-1", {71}, 0.0) is not None, why_gpu_stays_busy("0", {71, 72}, 9.0) is None)
if os.fork() == 0:
    time.sleep(0.3)
    state.with_suffix(".draft").write_text("gpus 2\\n")
    os.rename(state.with_suffix(".draft"), state)
    os._exit(0)
began_s = time.monotonic()
print(why_gpu_stays_busy("1", {71}, 30.0) is None, 0.2 < time.monotonic() - began_s < 20)
"""


def test_gpu_is_free_once_the_driver_no_longer_lists_the_processes(tmp_path: Path) -> None:
    """The fake driver lists process 71 on GPU 1 until shortly after its exit."""
    library = tmp_path / "libnvidia-ml.so.1"
    compile_library(library)
    there = {"LD_LIBRARY_PATH": str(tmp_path), "FAKE_NVML": str(tmp_path / "gpus")}
    done = subprocess.run(
        [sys.executable, "-c", DRIVER],
        env={**os.environ, **there},
        capture_output=True,
        text=True,
        timeout=60,
    )
    counted = "the driver still lists processes 71"
    assert done.stdout.splitlines() == [counted, "True True", "True True"], done.stderr


def test_exit_and_start_failure_are_reported(node: Any) -> None:
    async def scenario() -> None:
        async with node("pass") as n:
            await n.send(fill(1, "raise SystemExit(7)"))
            assert (await n.event(BackfillEnded, fill=1)).status == 7
            missing = StartBackfill(
                fill=2, run=1, node="node-a", slot=0, command=("/no/such/file",), directory=""
            )
            await n.send(missing)
            ended = await n.event(BackfillEnded, fill=2)
            assert ended.status == 127 and "No such file" in ended.detail

    asyncio.run(scenario())


def test_backfill_job_stops_with_the_agent(node: Any) -> None:
    async def scenario() -> None:
        async with node("pass", fill_grace_s=60.0) as n:
            await n.send(fill(1, FAMILY))
            await n.until(lambda: "ready" in log(n), "the backfill job did not start")
            daemon = int(log(n).split("daemon")[1].split()[0])
            await n.send(Stop(hard=False))
            await asyncio.wait_for(n.running, 20)
            assert gone(daemon) and not n.segment_dir.exists()

    asyncio.run(scenario())


def test_guardian_kills_only_the_backfill_processes(tmp_path: Path) -> None:
    mark = tmp_path / "pages" / "fill"
    left = subprocess.Popen(["sleep", "300"], env={"KEEPSTEP_PAGE": str(mark / "1-1")})
    other = subprocess.Popen(
        ["sleep", "300"], env={"KEEPSTEP_PAGE": str(tmp_path / "pages" / "worker-1.page")}
    )
    try:
        Guardian(mark).dismiss()  # the pipe closes, as it does when its owner dies
        assert left.wait(20) == -signal.SIGKILL and other.poll() is None
        assert cleanup.users_of(mark) == []
    finally:
        for process in (left, other):
            process.kill()
            process.wait()


def test_job_gets_the_gpu_that_was_assigned_to_its_slot(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6")

    async def scenario() -> None:
        async with node("pass") as n:
            await n.send(AssignGpus(node="node-a", gpus=("@2", "@0", "@1"), device_indexes=(2, 0)))
            await n.send(fill(1, "import os; print('GPU', os.environ['CUDA_VISIBLE_DEVICES'])"))
            await n.event(BackfillEnded)
            assert "GPU 5" in log(n)

    asyncio.run(scenario())
