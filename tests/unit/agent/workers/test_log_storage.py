"""Output that has no log waits in a spool, within a limit."""

from __future__ import annotations

import asyncio
import os

import pytest

from keepstep.agent.workers import log_storage
from keepstep.agent.workers.log_storage import LogStorage


def storage_in(folder):
    logs = LogStorage(folder / "run")
    logs.spool_in(folder)
    return logs


def open_log(logs):
    async def inherit():
        async with logs.opened(logs.run_dir / "logs/a") as (descriptor,):
            return os.dup(descriptor)

    return open(asyncio.run(inherit()), "wb", buffering=0)


@pytest.fixture
def logs(tmp_path):
    """Return logs that cannot be opened until the file in the run directory's place is removed."""
    (tmp_path / "run").touch()
    return storage_in(tmp_path)


def test_full_spool_keeps_the_newest_output(logs, tmp_path, monkeypatch):
    monkeypatch.setattr(log_storage, "MAX_SPOOL_BYTES", 4)
    with open_log(logs) as log:
        log.write(b"x" * 1_000_000 + b"last")
    logs.move_spooled_output()
    logs.trim_spools()
    assert (tmp_path / "spooled-logs/logs/a").stat().st_blocks * 512 < 100_000
    logs.run_dir.unlink()
    logs.move_spooled_output()
    notice = "\nkeepstep: 1000000 bytes are missing here: the log could not be written\n"
    assert (logs.run_dir / "logs/a").read_text() == notice + "last"


def test_next_agent_continues_a_renamed_spool(logs, tmp_path):
    target = logs.run_dir / "logs/b"
    with open_log(logs) as log:
        logs.run_dir.unlink()
        log.write(b"first\n")
        logs.move_spooled_output()
        logs.trim_spools()
        asyncio.run(logs.rename({logs.run_dir / "logs/a": target}))
        log.write(b"second\n")
        storage_in(tmp_path).move_spooled_output()
    assert target.read_text() == "first\nsecond\n"


def test_output_is_dropped_if_no_spool_can_be_made(logs, tmp_path, caplog):
    (tmp_path / "spooled-logs").touch()
    with open_log(logs) as log:
        assert log.write(b"lost") == 4
    assert "its output is dropped" in caplog.text
