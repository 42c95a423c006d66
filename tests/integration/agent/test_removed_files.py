"""An agent whose directories are removed while it runs."""

import asyncio
import os
import shutil
import tempfile
from pathlib import Path

import pytest

from keepstep.agent.workers import cleanup, state_file
from keepstep.core.events import SelfCheckFailed, SelfCheckPassed, WorkerIdle

IDLE = "import worker_side\nconnection = worker_side.connect_idle()\nwhile connection.receive(): pass"


def test_directory_that_cannot_be_restored_is_reported_and_delays_starts(node) -> None:
    async def scenario() -> None:
        async with node(IDLE) as running:
            await running.start(0)
            shutil.rmtree(running.segment_dir)
            running.segment_dir.touch()
            await running.start(1, idle=False)
            assert str(running.segment_dir) in (await running.event(SelfCheckFailed, worker=0)).reason
            running.segment_dir.unlink()
            await running.event(SelfCheckPassed, worker=0)
            await running.event(WorkerIdle, worker=1)

    asyncio.run(scenario())


# The functions before which a cleanup runs, and the number of their call.
START_POINTS = {
    "socket directory": (state_file, "lock", 1),
    "socket": (os, "chmod", 1),
    "segment directory": (cleanup, "own", 2),
    "link": (cleanup, "link_socket_dir", 1),
    "lock": (state_file, "lock", 2),
}


@pytest.mark.parametrize("embedded", [False, True])
@pytest.mark.parametrize("point", START_POINTS)
def test_cleanup_during_the_start_does_not_end_the_agent(node, monkeypatch, point, embedded) -> None:
    module, name, number = START_POINTS[point]
    original = getattr(module, name)
    calls = []

    async def scenario(temporary: Path) -> None:
        async with node(IDLE, config={"embedded": embedded}) as running:

            def after_a_cleanup(*args, **kwargs):
                calls.append(args)
                if len(calls) == number:
                    for folder in (*temporary.iterdir(), running.segment_dir.parent):
                        shutil.rmtree(folder, ignore_errors=True)
                return original(*args, **kwargs)

            monkeypatch.setattr(module, name, after_a_cleanup)
            await running.start(0)
            assert len(calls) >= number
            await running.until(lambda: any(temporary.glob("*/agent.sock")), "the socket's file")
            assert any(temporary.glob(f"*/{cleanup.OWNER}"))
            assert {cleanup.OWNER, cleanup.CREATED_FILE} <= set(os.listdir(running.segment_dir))

    with tempfile.TemporaryDirectory() as temporary:  # a socket needs a short path
        monkeypatch.setattr(cleanup, "SOCKETS", Path(temporary))
        asyncio.run(scenario(Path(temporary)))
