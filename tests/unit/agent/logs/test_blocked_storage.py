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
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.inputs.redaction import Redactor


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
        logs = LogStorage(tmp_path)
        logs.thread.start()
        router = ConsoleRouter(Mock(console=lines.append), Mock(), logs.thread)
        router.open(Mock(tee="0", redirects="0"), tmp_path, Redactor())
        indexer = LogIndexer("node", logs, lambda: [(0, 0)])
        router.follow(Mock(number=0, slot=0, waits_for_input=lambda: False), rank=0)
        indexer.poll()
        await logs.thread.catch_up()
        router.ended(0, failed=False)
        indexer.ended(0, "exit code 0")
        assert not lines and not logs.thread.is_idle
        storage.set()
        assert await logs.thread.finish(20)

    monkeypatch.setattr(os, "stat", blocked_stat)
    asyncio.run(run_agent())
    assert [line.text for line in lines] == ["[rank 0 | worker 0 | gen 0] last words"]
    assert [role.event for role in read_roles(tmp_path, 0)] == ["starts", "ended"]
