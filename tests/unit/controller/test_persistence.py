"""Entries that a full disk rejects are written when it has space again."""

import asyncio
import errno
import os
import threading
import time
from unittest import mock

import pytest

from keepstep.controller import persistence
from keepstep.controller.failover import Replicator
from keepstep.controller.metrics import EventCounters
from keepstep.core.actions import Persist
from keepstep.core.events import PersistFailed, PersistResumed
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.store import Ledger


class Writing:
    def __init__(self, ledger):
        self.ledger, self.logs, self.events, self.counters = ledger, [], [], EventCounters()
        replicator = Replicator(ledger, None, None, links={}, note=None, log_line=None)
        self.writer = persistence.LedgerWriter(
            ledger,
            IncidentIndex(),
            self.counters,
            replicator,
            lambda text, _: self.logs.append(text),
            self.events.append,
        )

    def write(self, *bodies):
        asyncio.run(self.writer.write([Persist(kind="note", body=body) for body in bodies]))

    def close(self):
        asyncio.run(self.writer.close(asyncio.Event()))

    def stored(self):
        assert self.ledger.verify().flaw is None
        return [entry.value() for entry in self.ledger.entries()]

    def full_disk(self):
        return mock.patch("os.fdatasync", side_effect=OSError(errno.ENOSPC, "full"))


@pytest.fixture
def writing(tmp_path):
    with Ledger(tmp_path / "ledger.sqlite") as ledger:
        yield Writing(ledger)


@pytest.mark.parametrize("occasion", [Writing.write, Writing.close])
def test_entries_keep_their_order_time_and_content(writing, monkeypatch, occasion):
    monkeypatch.setattr(persistence, "RETRY_S", 0)
    ranks = [1]
    with writing.full_disk():
        writing.write({"ranks": ranks})
        ranks.append(2)
        writing.write({"ranks": ranks})
    freed_ns = time.time_ns()
    occasion(writing)
    assert writing.stored() == [{"ranks": [1]}, {"ranks": [1, 2]}]
    assert all(entry.time_ns <= freed_ns for entry in writing.ledger.entries())
    assert writing.logs == ["the ledger is writable again (no entries are missing)"]
    assert writing.counters.entries_lost == 0


def test_entries_past_the_limit_leave_one_noted_gap(writing):
    with writing.full_disk():
        for body in ({"n": 1}, {"text": "x" * persistence.MAX_BACKLOG_BYTES}, {"n": 3}):
            writing.write(body)
    writing.write({"n": 4})
    assert writing.stored() == [
        {"n": 1},
        {"text": "2 entries before this one could not be written"},
        {"n": 4},
    ]
    assert "further ones are lost" in writing.logs[0] and writing.counters.entries_lost == 2
    assert writing.events[1:] == [PersistResumed(missing=2)]


def test_membership_changes_are_not_deferred(writing):
    with writing.full_disk():
        for node in "ab":
            writing.write({"about": "deputies", "seat": "", "term": 1, "seats": {node: ""}, "were": []})
    writing.write({"n": 1})
    assert writing.stored() == [{"n": 1}]
    assert writing.events[1:] == [PersistResumed(missing=0)]


def test_entries_that_were_never_written_are_counted_at_the_end(writing):
    with writing.full_disk():
        writing.write({"n": 1}, {"n": 2})
        writing.close()
    assert writing.logs[-1] == "the ledger is still not writable: 2 entries are missing"


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("first", [{"n": 1}, {"about": "deputies", "were": []}])
def test_hung_write_delays_no_decision_and_is_not_repeated(writing, monkeypatch, fails, first):
    answers = threading.Event()
    write = writing.ledger._write

    def hang_once(rows):
        monkeypatch.setattr(writing.ledger, "_write", write)
        assert answers.wait(60)
        if fails:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        write(rows)

    async def scenario():
        for body in (first, {"n": 2}, {"n": 3}):
            await writing.writer.write([Persist(kind="note", body=body)])
        assert writing.stored() == []
        asyncio.get_running_loop().call_soon(answers.set)
        await writing.writer.close(asyncio.Event())

    monkeypatch.setattr(writing.ledger, "_write", hang_once)
    writing.writer._timeout_s = 0.01
    asyncio.run(scenario())
    kept = [] if fails and "about" in first else [first]
    assert writing.stored() == [*kept, {"n": 2}, {"n": 3}]
    assert writing.events == [
        PersistFailed(reason=f"cannot write {writing.ledger.path}: no answer within 0.01 s")
    ]
