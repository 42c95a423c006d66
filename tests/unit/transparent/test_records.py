"""Records are signed, and unchanged pages keep their chunks."""

from __future__ import annotations

import dataclasses
import random
from collections import Counter
from unittest import mock

import pytest

from keepstep.transparent.problems import RestoreError
from keepstep.transparent.process.clocks import ClockReading
from keepstep.transparent.records import (
    CommitRecord,
    CommitState,
    JournalKind,
    RecordCodec,
    RecordStore,
    WarmupRoute,
    Waypoint,
)

LARGE = random.Random(0).randbytes(2_500_000)


def make_record(changing=b"step 7"):
    first = CommitState(step=2, site="a/0", heap=(LARGE, b"step 2"), tensors=(), groups=b"")
    state = CommitState(step=7, site="b/1", heap=(LARGE, changing), tensors=(LARGE[:70_000],), groups=b"{}")
    state = dataclasses.replace(state, clocks=ClockReading(1, 2, 3, 4))
    route = WarmupRoute(
        setup_results=b"setup",
        answers=b"answers",
        files=b"files",
        waypoints=(Waypoint(start=first, results=b"results", leads_to="b/1"),),
        sites=("a/0", "b/1"),
        native=Counter({"threading.Thread": 3}),
    )
    return CommitRecord(state, route, segment_history="[]")


def encode(record):
    return b"".join(chunk.data for chunk in RecordCodec("secret", "job", 1).encode(record))


def test_record_survives_encoding_and_stores_a_shared_page_once():
    data = encode(make_record())
    assert RecordCodec("secret", "job", 1).decode(data) == make_record()
    assert len(data) < len(LARGE) + 72_000


def test_a_replacements_journals_survive_each_others_amendments():
    codec = RecordCodec("secret", "job", 1)
    store = RecordStore(mock.Mock(), codec)
    with mock.patch.object(store, "_write") as write:
        store.store(dataclasses.replace(make_record(), journal=(b"a", b"b"), answers=(b"1",)), 8, "lineage")
        store.mark_committed()
        store.amend([b"c"], 8, durable=False, kind=JournalKind.FILES)
        store.amend([b"1", b"2"], 8, durable=False, kind=JournalKind.ANSWERS)
    records = [codec.decode(b"".join(chunk.data for chunk in call.args[2])) for call in write.call_args_list]
    assert [(record.journal, record.answers) for record in records] == [
        ((b"a", b"b"), (b"1",)),
        ((b"c",), (b"1",)),
        ((b"c",), (b"1", b"2")),
    ]


def test_only_the_first_chunk_changes_with_a_small_page():
    codec, record = RecordCodec("secret", "job", 1), make_record()
    before = codec.encode(record)
    after = codec.encode(
        CommitRecord(dataclasses.replace(record.state, heap=(LARGE, b"step 8")), record.route)
    )
    assert before[0].digest != after[0].digest
    assert all(one is other for one, other in zip(before[1:], after[1:], strict=True))


@pytest.mark.parametrize("identity", [("other", "job", 1), ("secret", "other", 1), ("secret", "job", 0)])
def test_record_of_another_job_or_rank_is_rejected(identity):
    with pytest.raises(RestoreError, match="not signed"):
        RecordCodec(*identity).decode(encode(make_record()))


@pytest.mark.slow
def test_any_changed_or_missing_byte_is_rejected():
    data, generator = encode(make_record()), random.Random(1)
    for at in [*range(0, 420, 7), *(generator.randrange(len(data)) for _ in range(10))]:
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(RestoreError):
                RecordCodec("secret", "job", 1).decode(damaged)


def test_unchanged_small_pages_are_not_hashed_again():
    pages = [LARGE[at : at + 10_000] for at in range(0, len(LARGE), 10_000)]
    codec, chunks = RecordCodec("secret", "job", 1), []
    for step in range(3):
        record = CommitRecord(
            dataclasses.replace(make_record().state, heap=(b"step %d" % step, *pages), tensors=()),
            WarmupRoute(),
        )
        before, chunks = chunks, codec.encode(record)
        data = b"".join(chunk.data for chunk in chunks)
        assert RecordCodec("secret", "job", 1).decode(data) == record
    assert sum(len(chunk.data) for chunk in set(chunks) - set(before)) < 10_000
    with pytest.raises(RestoreError):
        codec.decode(data[:-1] + bytes([data[-1] ^ 1]))
