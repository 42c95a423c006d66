"""Detection and diagnostics of stopped or hung workers. Slow workers are not reported."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from keepstep.core.actions import KillWorker
from keepstep.core.detection.hangs import HangConfig, Suspicion
from keepstep.core.events import NodeProgressed, WorkerContinued, WorkerExited, WorkerSuspected

pytestmark = pytest.mark.integration

STACKS = """
import faulthandler, os, signal
from keepstep.wire.signals import STACKS_SIGNAL
faulthandler.register(STACKS_SIGNAL, file=open(os.environ["KEEPSTEP_STACKS"], "w"), all_threads=True)
"""
TRAIN = """
import time, worker_side
from keepstep.wire.memory.shared_memory import Phase
c = worker_side.connect_idle()
p = worker_side.segment()
c.receive()
p.generation = 3
p.enter(Phase.STEP)
def work():
    while True:
        time.sleep(0.02)
        p.step += 1
        p.published = max(0, p.step - 1)
"""


def test_stopped_worker_is_reported_quickly_with_diagnostics(node: Any) -> None:
    code = STACKS + TRAIN + "p.write_record('start', 9, '', b'record')\nprint('last line')\nwork()"

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, 1)
            await n.announce(3, 0, 1)
            await n.until(lambda: n.log(0) and n.log(1), "no training")
            stopped_s = time.monotonic()
            os.kill(n.pid(0), signal.SIGSTOP)
            suspected = await n.event(WorkerSuspected, worker=0)
            assert 0.4 < time.monotonic() - stopped_s < 5  # typically 0.65 s
            assert stopped_s <= suspected.first_evidence_s <= time.monotonic()
            assert suspected.reason.startswith("stopped (state T)") and suspected.evidence["state"] == "T"
            await n.send(KillWorker(worker=0, reason="suspected", grace_s=0.0))
            exited = await n.event(WorkerExited, worker=0)
            assert exited.status == -signal.SIGKILL
            assert abs(exited.first_evidence_s - suspected.first_evidence_s) < 0.1, (
                "both events must carry the detection time"
            )
            folder = n.run_dir / suspected.evidence["folder"]
            assert folder == n.run_dir / "evidence" / "worker-0-1"
            summary = json.loads((folder / "summary.json").read_text())
            assert summary["last_record"] == {"kind": "start", "step": 9, "lineage": "", "bytes": 6}
            assert summary["phase"] == "STEP" and summary["generation"] == 3 and summary["open_files"] > 2
            assert (folder / "stdout.tail").read_text() == "last line\n"
            assert "State:\tT (stopped)" in (folder / "proc-status").read_text()
            assert not any(isinstance(e, WorkerSuspected) and e.worker == 1 for e in n.events)

    asyncio.run(scenario())


def test_long_stop_is_dumped_once_and_its_end_is_reported(node: Any) -> None:
    async def scenario() -> None:
        async with node(STACKS + TRAIN + "print('training')\nwork()") as n:
            await n.start(0, 1)
            await n.announce(3, 0, 1)
            await n.until(lambda: n.log(0) and n.log(1), "no training")
            os.kill(n.pid(0), signal.SIGSTOP)
            await n.until(lambda: sum(isinstance(e, WorkerSuspected) for e in n.events) == 2, "no repetition")
            os.kill(n.pid(0), signal.SIGCONT)
            await n.event(WorkerContinued, worker=0)
            assert [path.name for path in (n.run_dir / "evidence").iterdir()] == ["worker-0-1"]

    asyncio.run(scenario())


def test_hung_worker_is_reported_with_all_thread_stacks(node: Any) -> None:
    code = (
        STACKS
        + """
import threading
def forgotten_lock(): threading.Event().wait()
def helper_thread(): threading.Event().wait()
threading.Thread(target=helper_thread, daemon=True).start()
print("up")
forgotten_lock()
"""
    )

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, idle=False)
            await n.until(lambda: (n.run_dir / "logs" / "worker-0.stdout").exists() and n.log(0), "up")
            hung = Suspicion(worker=0, reason="no CPU", since_s=time.monotonic(), evidence={"state": "S"})
            n.agent._suspect(n.agent._workers.get(0), hung)
            suspected = await n.event(WorkerSuspected, worker=0)
            stacks = "\n".join(suspected.evidence["stacks"])
            assert suspected.evidence["stacks_from"] == "faulthandler"
            assert "forgotten_lock" in stacks and "helper_thread" in stacks
            folder = n.run_dir / suspected.evidence["folder"]
            assert "forgotten_lock" in (folder / "stacks.txt").read_text()

    asyncio.run(scenario())


def test_gpu_readings_delay_the_kill_but_not_the_report(
    node: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tool = tmp_path / "nvidia-smi"
    tool.write_text(f"#!/bin/sh\nsleep 1\ncat /proc/$(cat {tmp_path}/pid)/stat\n")
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    async def scenario() -> None:
        async with node(TRAIN + "print('up')\nwork()") as n:
            await n.start(0)
            await n.announce(3, 0)
            await n.until(lambda: n.log(0), "no training")
            (tmp_path / "pid").write_text(str(n.pid(0)))
            os.kill(n.pid(0), signal.SIGSTOP)
            suspected = await n.event(WorkerSuspected, worker=0)
            devices = n.run_dir / suspected.evidence["folder"] / "devices.txt"
            assert not devices.exists()
            await n.send(KillWorker(worker=0, reason="suspected", grace_s=0.0))
            assert (await n.event(WorkerExited, worker=0)).status == -signal.SIGKILL
            assert " T " in devices.read_text(), "the worker must still exist, stopped, during the reading"

    asyncio.run(scenario())


def test_responsive_worker_is_not_signalled_for_stacks(node: Any) -> None:
    """The signal handler reads the stacks of running threads, which can crash a healthy worker."""
    code = """
import os, signal, worker_side
from keepstep.wire.messages import DumpStacks
from keepstep.wire.signals import STACKS_SIGNAL
signal.signal(STACKS_SIGNAL, lambda *_: print("signalled", flush=True))
stacks = open(os.environ["KEEPSTEP_STACKS"], "w")
c = worker_side.connect_idle()
print("up", flush=True)
while True:
    if isinstance(c.receive(), DumpStacks):
        print("Thread 1:\\n  File \\"train.py\\", line 3 in step", file=stacks, flush=True)
"""

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0)
            await n.until(lambda: n.log(0), "up")
            facts: dict[str, Any] = {}
            await n.agent._diagnostics.worker_dumps.dump_suspect(n.agent._workers.get(0), facts)
            assert facts["stacks_from"] == "faulthandler" and facts["main_thread"] == "train.py:3 in step"
            assert "signalled" not in n.log(0)

    asyncio.run(scenario())


def test_worker_without_a_handler_survives_a_stack_request(node: Any) -> None:
    async def scenario() -> None:
        async with node("print('up')\nimport time\ntime.sleep(300)") as n:
            await n.start(0, idle=False)
            await n.until(lambda: (n.run_dir / "logs" / "worker-0.stdout").exists() and n.log(0), "up")
            worker = n.agent._workers.get(0)
            worker.stacks.touch()
            facts: dict[str, Any] = {}
            await n.agent._diagnostics.worker_dumps.dump_suspect(worker, facts)
            assert worker.alive and facts["stacks_from"] != "faulthandler"

    asyncio.run(scenario())


def test_progress_reports_are_rate_limited_and_stop_without_progress(node: Any) -> None:
    async def scenario() -> None:
        async with node(TRAIN + "for _ in range(50):\n  time.sleep(0.02); p.step += 1\nc.receive()") as n:
            await n.start(0)
            await n.announce(3, 0)
            await n.event(NodeProgressed, steps={0: 50}, generation=3)
            count = len(n.events)
            assert count < 20
            await asyncio.sleep(0.5)
            assert len(n.events) == count

    asyncio.run(scenario())


def test_dying_worker_is_marked_dead_in_the_snapshot(node: Any) -> None:
    """The next generation, which triggers the snapshot, is announced before the kernel reports the exit."""

    async def scenario() -> None:
        async with node(TRAIN + "work()") as n:
            await n.start(0, 1)
            await n.announce(3, 0, 1)
            await n.event(NodeProgressed, generation=3)
            workers = n.agent._workers
            workers.dying(1, workers.get(1).process.pid, signal.SIGKILL)
            assert workers.get(1).alive, "the exit cannot have been detected yet"
            assert [entry.alive for entry in n.agent._diagnostics.snapshot().entries] == [True, False]

    asyncio.run(scenario())


def test_crash_diagnostics_include_the_exit_status_and_last_lines(node: Any) -> None:
    code = "import sys; print('epoch 3', flush=True); sys.stderr.write('CUDA error: no luck'); sys.exit(9)"

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, idle=False)
            await n.event(WorkerExited, worker=0)
            folder = n.run_dir / "evidence" / "worker-0-1"
            await n.until((folder / "summary.json").exists, "no diagnostics")
            assert json.loads((folder / "summary.json").read_text())["ended"] == "exit code 9"
            assert (folder / "stderr.tail").read_text() == "CUDA error: no luck"
            assert [line.text for line in n.lines] == ["[worker 0] CUDA error: no luck"]

    asyncio.run(scenario())


def test_console_lines_carry_rank_and_generation(node: Any) -> None:
    code = """
import sys, worker_side
print("before the rank")
c = worker_side.connect_idle()
while (m := c.receive()):
    print("in", m.generation.number)
    sys.stderr.write("no newline at the end" if m.generation.number == 1 else "")
    if m.generation.number == 1: break
"""

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(4, 5)
            await n.announce(0, 5, 4, fresh=True)
            await n.until(lambda: "in 0" in n.log(4) and "in 0" in n.log(5), "generation 0")
            await n.announce(1, 5, 4)
            for worker in (4, 5):
                await n.event(WorkerExited, worker=worker)
            await n.until(lambda: n.agent._logs.thread.is_idle, "the last lines")
            by_worker = {w: [line.text for line in n.lines if line.worker == w] for w in (4, 5)}
            assert by_worker[5] == [
                "[rank 0 | worker 5 | gen 0] before the rank",
                "[rank 0 | worker 5 | gen 0] in 0",
                "[rank 0 | worker 5 | gen 1] in 1",
                "[rank 0 | worker 5 | gen 1] no newline at the end",
            ]
            assert by_worker[4] == [
                "[rank 1 | worker 4 | gen 0] keepstep: this rank prints to stdout, but only rank 0's is shown: "
                "use --tee 1 or keepstep logs",
                "[rank 1 | worker 4 | gen 1] no newline at the end",
            ]

    asyncio.run(scenario())


def test_diagnostics_write_failure_does_not_stop_the_agent(node: Any, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node("raise SystemExit(3)") as n:
            n.run_dir.mkdir(parents=True, exist_ok=True)
            (n.run_dir / "evidence").write_text("a file where the folder should be")
            await n.start(0, idle=False)
            await n.event(WorkerExited, worker=0)
            await asyncio.sleep(0.2)
            assert not n.running.done()
            await n.start(1, idle=False)
            await n.event(WorkerExited, worker=1)

    asyncio.run(scenario())


def test_hung_worker_is_suspected_but_a_computing_one_is_not(node: Any) -> None:
    code = (
        TRAIN
        + """
for _ in range(20):
    time.sleep(0.02)
    p.step += 1
if worker_side.WORKER == 2:
    p.enter(Phase.GATE)  # it waits for the others
while True:
    time.sleep(0.3)
    until = time.thread_time() + 0.05
    while worker_side.WORKER == 1 and time.thread_time() < until:
        pass
"""
    )

    async def scenario() -> None:
        async with node(code, world_size=3, hang_timeout_s=3.0) as n:
            await n.start(0, 1, 2)
            await n.announce(3, 0, 1, 2)
            suspected = await n.event(WorkerSuspected, timeout_s=40)
            assert suspected.worker == 0 and "no CPU, I/O or collective" in suspected.reason
            assert suspected.evidence["stacks_from"] in ("py-spy", "nowhere: py-spy timed out")
            await asyncio.sleep(1)
            assert [e.worker for e in n.events if isinstance(e, WorkerSuspected)] == [0]

    asyncio.run(scenario())


def test_rank_is_not_suspected_while_busy_after_the_loop(node: Any) -> None:
    """Rank 0 exceeds the hang timeout after the loop, which is allowed, and then hangs in a step."""
    code = (
        TRAIN
        + """
for _ in range(20):
    time.sleep(0.02)
    p.step += 1
if worker_side.WORKER == 0:
    p.enter(Phase.DONE)
    time.sleep(2)
    p.enter(Phase.STEP)
else:
    p.enter(Phase.GATE)
time.sleep(60)
"""
    )

    async def scenario() -> None:
        async with node(code, config={"vitals": HangConfig(hang_timeout_s=1.0)}) as n:
            await n.start(0, 1)
            await n.announce(3, 0, 1)
            suspected = await n.event(WorkerSuspected)
            assert suspected.worker == 0 and "in phase step while other ranks wait" in suspected.reason

    asyncio.run(scenario())
