"""A backup node's memory for large records is bounded, and freed when the records are."""

from __future__ import annotations

from keepstep.agent.peers.backup_store import KeptRecords
from keepstep.agent.peers.chunk_pool import ChunkPool
from keepstep.agent.peers.sessions import KeepRole
from keepstep.wire.backup_frames import RecordSent, pack_record, unpack_ack
from keepstep.wire.chunks import PUT, Chunk, pack_index


def test_a_full_pool_rejects_records_until_outdated_ones_are_dropped() -> None:
    kept, replies = KeptRecords(), []
    kept.chunks = ChunkPool(limit_bytes=150_000)
    role = KeepRole(1, kept, replies.append, lambda worker, record: None)
    for step in range(6):
        data = bytes([step]) * 100_000
        index = pack_index([Chunk(data)])
        record = RecordSent(
            sequence=step + 1, rank=0, generation=0, kind="gate", step=step, lineage="", payload=index
        )
        role.received(PUT + data)
        role.received(pack_record(record, b""))
        assert kept.chunks.used_bytes <= 150_000
    assert [unpack_ack(reply)[1] for reply in replies] == [True, False, False, False, False, True]
    role.received(PUT + b"an upload that is never finished")
    role.closed()
    kept.announce(1, True, 0)
    assert kept.chunks.used_bytes == 0
