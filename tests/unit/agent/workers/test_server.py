"""The socket on which an agent admits its workers."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from keepstep.agent.workers.server import WorkerSocket


def test_a_worker_that_dies_before_its_first_message_causes_no_warning(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)  # the path of a socket is short

    async def connect_and_leave():
        server = WorkerSocket(Path("socket"), "token", None, None)
        await server.open()
        reader, writer = await asyncio.open_unix_connection("socket")
        writer.write_eof()
        assert await reader.read() == b""
        writer.close()
        await server.close()

    with caplog.at_level(logging.WARNING):
        asyncio.run(connect_and_leave())
    assert not caplog.records
