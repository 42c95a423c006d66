"""The agent's event loop, which steps need, goes on while a file server does not answer."""

from __future__ import annotations

import asyncio
import os
import threading
from unittest.mock import Mock

import pytest

from keepstep.agent.logs.console import ConsoleRouter
from keepstep.agent.logs.index import LogIndexer
from keepstep.agent.logs.reader import read_roles
from keepstep.agent.workers.log_files import log_path


@pytest.mark.slow
def test_console_and_index_catch_up_after_blocked_calls(tmp_path, monkeypatch):
    (tmp_path / "logs").mkdir()
    log_path(tmp_path, 0, "stdout").write_text("last words")
    storage = threading.Event()
    lines = []
    stat = os.stat

    def blocked_stat(path, **options):
        if str(path).startswith(str(tmp_path)):
            assert storage.wait(20)
        return stat(path, **options)

    async def run_agent():
        router = ConsoleRouter(Mock(console=lines.append), Mock())
        console = router.open(Mock(tee="0", redirects="0"), tmp_path)
        indexer = LogIndexer("node", tmp_path, lambda: [(0, 0)])
        tasks = [asyncio.create_task(part.run()) for part in (console, indexer)]
        router.follow(Mock(number=0, slot=0, waits_for_input=lambda: False), rank=0)
        await asyncio.sleep(0.3)
        router.ended(0, failed=False)
        indexer.ended(0, "exit code 0")
        assert not lines and not any(task.done() for task in tasks)
        storage.set()

    monkeypatch.setattr(os, "stat", blocked_stat)
    asyncio.run(run_agent())
    assert [line.text for line in lines] == ["[rank 0 | worker 0 | gen 0] last words"]
    assert [role.event for role in read_roles(tmp_path, 0)] == ["starts", "ended"]
