"""Selection of the state record for a replacement worker."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.peers.backup_store import BackupStore
from keepstep.agent.peers.rank_state import LocalRecords, RecordMatch
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.core.actions import Announce
from keepstep.core.types import Generation
from keepstep.wire.backup_frames import RecordSent
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.wire.messages import PeerFetch

A, B = "a" * 32, "b" * 32


class LocalNode:
    def __init__(self, folder: Path) -> None:
        self.membership = AnnouncedMembership()
        self.segments: dict[int, WorkerSegment] = {}
        self.backups = BackupStore()
        self.records = LocalRecords(self.membership, self.segments.get, self.backups)
        self._folder = folder

    def announce(self, number: int, *ranks: int, **fields: Any) -> None:
        self.membership.accept(
            Announce(generation=Generation(number=number, ranks=ranks, **fields), reason="test")
        )
        for worker in ranks:
            if worker not in self.segments:
                self.segments[worker] = WorkerSegment.create(str(self._folder / f"{worker}"), worker, 1 << 16)

    def find(self, rank: int, lineage: str) -> RecordMatch:
        found = self.records.find(rank, lineage)
        assert found is not None
        return found

    def send(self, worker: int, rank: int, kind: str, step: int, lineage: str, **fields: Any) -> None:
        """Store a backup from a worker on another node."""
        values = {"sequence": 1, "generation": self.membership.generation or 0, "payload": b"sent"} | fields
        record = RecordSent(rank=rank, kind=kind, step=step, lineage=lineage, **values)
        assert self.backups.keep(worker, record)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[LocalNode]:
    created = LocalNode(tmp_path)
    yield created
    for segment in created.segments.values():
        segment.close()


def test_most_recent_workers_record_is_preferred(node: LocalNode) -> None:
    node.announce(0, 0, 1)
    node.announce(1, 0, 2)
    node.segments[1].write_record("start", 3, A, b"old")
    node.segments[2].write_record("start", 3, A, b"new")
    assert node.find(1, A).data == b"new"


def test_start_record_is_preferred_to_a_commit_barrier_record(node: LocalNode) -> None:
    node.announce(0, 0, 1)
    node.announce(1, 0, 2)
    node.segments[1].write_record("start", 3, A, b"start")
    node.segments[2].write_record("gate", 3, A, b"gate")
    found = node.find(1, A)
    assert found.data == b"start" and found.describe() == "start of step 3, saved by worker 1"


def test_record_of_another_rank_or_lineage_is_never_returned(node: LocalNode) -> None:
    node.announce(0, 0, 1)
    node.segments[0].write_record("start", 3, A, b"rank 0")
    node.segments[1].write_record("start", 3, B, b"other lineage")
    node.send(7, 0, "start", 4, A)
    assert node.records.find(1, A) is None and node.records.steps(1) == (3,)
    assert node.records.find(5, A) is None and node.records.steps(5) == ()


def test_full_restart_hides_earlier_records(node: LocalNode) -> None:
    node.announce(0, 0, 1)
    node.segments[1].write_record("start", 0, "", b"before restart")
    node.send(1, 1, "start", 0, "")
    node.announce(1, 2, 3, fresh=True)
    node.backups.announce(1, published=0)
    assert node.records.find(1, "") is None


def test_backups_are_searched_along_with_segments(node: LocalNode) -> None:
    node.announce(0, 0, 1)
    node.send(1, 1, "gate", 3, A, payload=b"kept")
    assert node.find(1, A).data == b"kept" and not node.find(1, A).final
    node.send(1, 1, "gate", 4, B)
    assert node.find(1, A).final  # a later step arrived, so this one is complete
    node.segments[0].write_record("gate", 3, A, b"segment of rank 0")
    node.send(1, 1, "start", 3, A, payload=b"kept start")
    assert node.find(1, A).data == b"kept start"


def test_agent_that_missed_a_full_restart_returns_no_record(node: LocalNode) -> None:
    node.announce(0, 0, 1)
    node.send(1, 1, "start", 0, "")
    ask = PeerFetch(what="record", rank=1, lineage="", fresh_since=0)
    assert node.records.answer(ask).data == b"sent"
    newer = PeerFetch(what="record", rank=1, lineage="", fresh_since=2)
    assert node.records.answer(newer).data is None
