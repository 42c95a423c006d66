"""A prestarted process becomes its slot's next worker, or makes way for an ordinary start."""

from __future__ import annotations

import asyncio
import os
import sys
from functools import partial
from pathlib import Path

import pytest

from keepstep.agent.workers import cleanup, prestart
from keepstep.agent.workers.log_files import log_path
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.agent.workers.prestart import PrestartedProcess
from keepstep.agent.workers.process import Process
from keepstep.system.host_memory import HostMemory
from tests.support.waiting import wait_until_async

WAIT_S = 60.0
WAITS = "from keepstep.worker.session.startup.spare_start import _await_identity; print('early'); print(_await_identity().worker)"
SLEEPS = "import time; print('early', flush=True); time.sleep(60)"


def environment(folder: Path, worker: int) -> dict[str, str]:
    files = ("KEEPSTEP_PAGE", "KEEPSTEP_STACKS", "TORCHELASTIC_ERROR_FILE")
    common = dict.fromkeys(
        ("KEEPSTEP_SOCKET", "KEEPSTEP_TOKEN", "KEEPSTEP_JOB", "KEEPSTEP_NODE", "KEEPSTEP_RUN_DIR"), "unused"
    )
    return {
        **os.environ,
        **common,
        **dict.fromkeys(files, f"{folder}/{worker}"),
        "KEEPSTEP_WORKER": str(worker),
    }


async def start(folder: Path, code: str) -> PrestartedProcess:
    command = [sys.executable, "-c", code]
    idle = PrestartedProcess(LogStorage(folder), 0)
    await idle.start(partial(Process.start, command, directory=None), environment(folder, 0))
    return idle


@pytest.mark.slow
def test_process_takes_the_identity_and_logs_of_the_next_worker(tmp_path: Path) -> None:
    async def scenario() -> None:
        exited = asyncio.Event()
        idle = await start(tmp_path, WAITS)
        assert await idle.assign(7, environment(tmp_path, 7), exited.set) is not None
        await asyncio.wait_for(exited.wait(), WAIT_S)

    asyncio.run(scenario())
    assert log_path(tmp_path, 7, "stdout").read_text() == "early\n7\n"


def test_process_with_another_environment_is_discarded(tmp_path: Path) -> None:
    async def scenario() -> None:
        idle = await start(tmp_path, SLEEPS)
        assert (
            await idle.assign(7, environment(tmp_path, 7) | {"TORCHELASTIC_RESTART_COUNT": "1"}, pytest.fail)
            is None
        )
        await idle.end()

    asyncio.run(scenario())
    assert not cleanup.users_of(tmp_path) and not list(tmp_path.glob("logs/*"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "available_bytes", "warning"),
    [("exit(3)", 8 << 30, "successor-of-0.stderr"), (SLEEPS, 0, "memory is short")],
)
def test_lost_process_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, available_bytes: int, warning: str
) -> None:
    async def scenario() -> None:
        idle = await start(tmp_path, code)
        await wait_until_async(lambda: reasons, WAIT_S, "the warning")
        assert await idle.assign(7, environment(tmp_path, 7), pytest.fail) is None
        await idle.end()

    reasons: list[str] = []
    monkeypatch.setattr(prestart, "warn_of_cold_start", lambda worker, reason: reasons.append(reason))
    monkeypatch.setattr(prestart, "read_host_memory", lambda: HostMemory(available_bytes, 8 << 30))
    asyncio.run(scenario())
    assert len(reasons) == 1 and warning in reasons[0]


def test_next_agent_spares_a_worker_whose_initial_environment_has_no_id(tmp_path: Path) -> None:
    async def scenario() -> None:
        idle = await start(tmp_path, SLEEPS)
        process = await idle.assign(7, environment(tmp_path, 7), lambda: None)
        assert process is not None
        await wait_until_async(log_path(tmp_path, 7, "stdout").read_text, WAIT_S, "the process to start")
        assert cleanup.kill_orphans(tmp_path, {7: process.pid}) == 0
        assert cleanup.kill_orphans(tmp_path, {}) == 1
        assert await process.wait(WAIT_S)

    asyncio.run(scenario())
