"""The backup store keeps three steps per worker, is bounded and drops obsolete records."""

from __future__ import annotations

from keepstep.agent.peers.backup_store import BackupStore
from keepstep.wire.backup_frames import RecordSent


def lineage(step: int, generation: int = 0) -> str:
    return f"{generation:016x}{step:016x}"


def sent(step: int, *, rank: int = 0, generation: int = 0, kind: str = "gate", size: int = 100) -> RecordSent:
    return RecordSent(
        sequence=step,
        rank=rank,
        generation=generation,
        kind=kind,
        step=step,
        lineage=lineage(step, generation),
        payload=bytes([step % 256]) * size,
    )


def steps(backups: BackupStore, rank: int = 0) -> list[tuple[int, int]]:
    return sorted((worker, record.step) for worker, _, record, _ in backups.of_rank(rank))


def test_latest_three_steps_are_kept_with_both_kinds() -> None:
    backups = BackupStore()
    for step in range(1, 8):
        assert backups.keep(5, sent(step))
        assert backups.keep(5, sent(step, kind="start"))
    assert steps(backups) == [(5, 5), (5, 5), (5, 6), (5, 6), (5, 7), (5, 7)]
    assert backups.bytes == 600


def test_record_with_the_same_key_is_replaced() -> None:
    backups = BackupStore()
    backups.keep(5, sent(1, size=100))
    backups.keep(5, sent(1, size=30))
    assert backups.bytes == 30 and len(backups.of_rank(0)) == 1


def test_predecessor_is_kept_until_the_replacement_is_two_steps_ahead() -> None:
    backups = BackupStore()
    for step in (1, 2, 3):
        backups.keep(5, sent(step))
    backups.keep(9, sent(3, generation=1))
    backups.keep(9, sent(4, generation=1))
    assert {worker for worker, _ in steps(backups)} == {5, 9}
    assert backups.of_rank(0)[0][0] == 9  # most recent worker first
    backups.keep(9, sent(5, generation=1))
    assert {worker for worker, _ in steps(backups)} == {9}


def test_unannounced_worker_neither_evicts_nor_is_superseded() -> None:
    membership = {5: 0}
    backups = BackupStore(
        limit_bytes=500, generation_of=lambda rank, worker, claimed: membership.get(worker, -1)
    )
    backups.keep(5, sent(3))
    assert backups.keep(9, sent(70, generation=1)) and steps(backups) == [(5, 3), (9, 70)]
    assert backups.of_rank(0)[0][0] == 5
    assert not backups.keep(9, sent(80, generation=1, size=400)) and backups.keep(5, sent(72))
    assert steps(backups) == [(5, 3), (5, 72), (9, 70)]
    membership[9] = 1  # announced
    assert backups.of_rank(0)[0][0] == 9
    assert backups.keep(9, sent(74, generation=1)) and steps(backups) == [(9, 70), (9, 74)]


def test_only_records_before_the_published_step_are_dropped() -> None:
    backups = BackupStore()
    backups.keep(5, sent(10))
    backups.keep(6, sent(4, rank=1))
    backups.announce(0, published=10)
    assert backups.ranks == (0,)


def test_full_restart_drops_old_records_but_keeps_early_new_ones() -> None:
    backups = BackupStore()
    backups.keep(5, sent(10))
    backups.keep(8, sent(0, rank=1, generation=3))
    backups.announce(3, published=0)
    assert backups.ranks == (1,)
    assert not backups.keep(5, sent(11))
    assert backups.bytes == 100


def test_full_store_evicts_stale_records_before_rejecting_new_ones() -> None:
    backups = BackupStore(limit_bytes=350)
    backups.keep(5, sent(1, rank=0))
    backups.keep(6, sent(50, rank=1))
    backups.keep(6, sent(51, rank=1))
    assert backups.keep(7, sent(51, rank=2)) and backups.ranks == (1, 2)
    assert not backups.keep(8, sent(51, rank=3)) and backups.ranks == (1, 2)
    assert backups.keep(6, sent(51, rank=1)) and backups.bytes == 300
