"""An agent whose directories are removed while it runs."""

import asyncio
import shutil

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
