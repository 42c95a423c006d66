"""A backup node's memory for large records is bounded, and freed when the records are."""

from __future__ import annotations

from keepstep.agent.peers.backup_store import BackupStore, ChunkPool
from keepstep.agent.peers.sessions import BackupHandler
from keepstep.wire.backup_frames import RecordSent, pack_record, unpack_ack
from keepstep.wire.chunks import PUT, Chunk, pack_index


def test_a_full_pool_rejects_records_until_outdated_ones_are_dropped() -> None:
    backups, replies = BackupStore(), []
    backups.chunks = ChunkPool(limit_bytes=150_000)
    role = BackupHandler(1, backups, replies.append, lambda worker, record: None)
    for step in range(6):
        data = bytes([step]) * 100_000
        index = pack_index([Chunk(data)])
        record = RecordSent(
            sequence=step + 1, rank=0, generation=0, kind="gate", step=step, lineage="", payload=index
        )
        role.received(PUT + data)
        role.received(pack_record(record, b""))
        assert backups.chunks.used_bytes <= 150_000
    assert [unpack_ack(reply)[1] for reply in replies] == [True, False, False, False, False, True]
    role.received(PUT + b"an upload that is never finished")
    role.closed()
    backups.announce(1, 0)
    assert backups.chunks.used_bytes == 0
