"""Selection of the state record for a replacement worker."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.peers.backup_store import KeptRecords
from keepstep.agent.peers.rank_state import Found, Records
from keepstep.agent.workers.membership import Announcements
from keepstep.core.actions import Announce
from keepstep.core.types import Generation
from keepstep.wire.backup_frames import RecordSent
from keepstep.wire.messages import PeerFetch
from keepstep.wire.shared_memory import Page

A, B = "a" * 32, "b" * 32


class Kept:
    def __init__(self, folder: Path) -> None:
        self.known = Announcements()
        self.pages: dict[int, Page] = {}
        self.kept = KeptRecords()
        self.records = Records(self.known, self.pages.get, self.kept)
        self._folder = folder

    def announce(self, number: int, *ranks: int, **fields: Any) -> None:
        self.known.accept(
            Announce(generation=Generation(number=number, ranks=ranks, **fields), reason="test")
        )
        for worker in ranks:
            if worker not in self.pages:
                self.pages[worker] = Page.create(str(self._folder / f"{worker}"), worker, 1 << 16)

    def find(self, rank: int, lineage: str) -> Found:
        found = self.records.find(rank, lineage)
        assert found is not None
        return found

    def send(self, worker: int, rank: int, kind: str, step: int, lineage: str, **fields: Any) -> None:
        """Store a backup from a worker on another node."""
        values = {"sequence": 1, "generation": self.known.generation or 0, "payload": b"sent"} | fields
        record = RecordSent(rank=rank, kind=kind, step=step, lineage=lineage, **values)
        assert self.kept.keep(worker, record)


@pytest.fixture
def kept(tmp_path: Path) -> Iterator[Kept]:
    made = Kept(tmp_path)
    yield made
    for page in made.pages.values():
        page.close()


def test_most_recent_workers_record_is_preferred(kept: Kept) -> None:
    kept.announce(0, 0, 1)
    kept.announce(1, 0, 2)
    kept.pages[1].write_record("start", 3, A, b"old")
    kept.pages[2].write_record("start", 3, A, b"new")
    assert kept.find(1, A).data == b"new"


def test_start_record_is_preferred_to_a_commit_barrier_record(kept: Kept) -> None:
    kept.announce(0, 0, 1)
    kept.announce(1, 0, 2)
    kept.pages[1].write_record("start", 3, A, b"start")
    kept.pages[2].write_record("gate", 3, A, b"gate")
    found = kept.find(1, A)
    assert found.data == b"start" and found.describe() == "start of step 3, saved by worker 1"


def test_record_of_another_rank_or_lineage_is_never_returned(kept: Kept) -> None:
    kept.announce(0, 0, 1)
    kept.pages[0].write_record("start", 3, A, b"rank 0")
    kept.pages[1].write_record("start", 3, B, b"other lineage")
    kept.send(7, 0, "start", 4, A)
    assert kept.records.find(1, A) is None and kept.records.steps(1) == (3,)
    assert kept.records.find(5, A) is None and kept.records.steps(5) == ()


def test_full_restart_hides_earlier_records(kept: Kept) -> None:
    kept.announce(0, 0, 1)
    kept.pages[1].write_record("start", 0, "", b"first world")
    kept.send(1, 1, "start", 0, "")
    kept.announce(1, 2, 3, fresh=True)
    kept.kept.announce(1, fresh=True, published=0)
    assert kept.records.find(1, "") is None


def test_backups_are_searched_along_with_segments(kept: Kept) -> None:
    kept.announce(0, 0, 1)
    kept.send(1, 1, "gate", 3, A, payload=b"kept")
    assert kept.find(1, A).data == b"kept" and not kept.find(1, A).final
    kept.send(1, 1, "gate", 4, B)
    assert kept.find(1, A).final  # a later step arrived, so this one is complete
    kept.pages[0].write_record("gate", 3, A, b"page of rank 0")
    kept.send(1, 1, "start", 3, A, payload=b"kept start")
    assert kept.find(1, A).data == b"kept start"


def test_agent_that_missed_a_full_restart_returns_no_record(kept: Kept) -> None:
    kept.announce(0, 0, 1)
    kept.send(1, 1, "start", 0, "")
    ask = PeerFetch(what="record", rank=1, lineage="", fresh_since=0)
    assert kept.records.answer(ask).data == b"sent"
    newer = PeerFetch(what="record", rank=1, lineage="", fresh_since=2)
    assert kept.records.answer(newer).data is None
