"""The backup store keeps three steps per worker, is bounded and drops obsolete records."""

from __future__ import annotations

from keepstep.agent.peers.backup_store import KeptRecords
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


def steps(kept: KeptRecords, rank: int = 0) -> list[tuple[int, int]]:
    return sorted((worker, record.step) for worker, _, record, _ in kept.of_rank(rank))


def test_latest_three_steps_are_kept_with_both_kinds() -> None:
    kept = KeptRecords()
    for step in range(1, 8):
        assert kept.keep(5, sent(step))
        assert kept.keep(5, sent(step, kind="start"))
    assert steps(kept) == [(5, 5), (5, 5), (5, 6), (5, 6), (5, 7), (5, 7)]
    assert kept.bytes == 600


def test_record_with_the_same_key_is_replaced() -> None:
    kept = KeptRecords()
    kept.keep(5, sent(1, size=100))
    kept.keep(5, sent(1, size=30))
    assert kept.bytes == 30 and len(kept.of_rank(0)) == 1


def test_predecessor_is_kept_until_the_replacement_is_two_steps_ahead() -> None:
    kept = KeptRecords()
    for step in (1, 2, 3):
        kept.keep(5, sent(step))
    kept.keep(9, sent(3, generation=1))
    kept.keep(9, sent(4, generation=1))
    assert {worker for worker, _ in steps(kept)} == {5, 9}
    assert kept.of_rank(0)[0][0] == 9  # most recent worker first
    kept.keep(9, sent(5, generation=1))
    assert {worker for worker, _ in steps(kept)} == {9}


def test_unannounced_worker_neither_evicts_nor_is_superseded() -> None:
    known = {5: 0}
    kept = KeptRecords(limit_bytes=500, standing=lambda rank, worker, claimed: known.get(worker, -1))
    kept.keep(5, sent(3))
    assert kept.keep(9, sent(70, generation=1)) and steps(kept) == [(5, 3), (9, 70)]
    assert kept.of_rank(0)[0][0] == 5
    assert not kept.keep(9, sent(80, generation=1, size=400)) and kept.keep(5, sent(72))
    assert steps(kept) == [(5, 3), (5, 72), (9, 70)]
    known[9] = 1  # announced
    assert kept.of_rank(0)[0][0] == 9
    assert kept.keep(9, sent(74, generation=1)) and steps(kept) == [(9, 70), (9, 74)]


def test_only_records_before_the_published_step_are_dropped() -> None:
    kept = KeptRecords()
    kept.keep(5, sent(10))
    kept.keep(6, sent(4, rank=1))
    for generation in range(1, 20):
        kept.announce(generation, fresh=False, published=10)
    assert kept.ranks == (0,)


def test_full_restart_drops_old_records_but_keeps_early_new_ones() -> None:
    kept = KeptRecords()
    kept.keep(5, sent(10))
    kept.keep(8, sent(0, rank=1, generation=3))
    kept.announce(3, fresh=True, published=0)
    assert kept.ranks == (1,)
    assert not kept.keep(5, sent(11))
    assert kept.bytes == 100


def test_full_store_evicts_stale_records_before_rejecting_new_ones() -> None:
    kept = KeptRecords(limit_bytes=350)
    kept.keep(5, sent(1, rank=0))
    kept.keep(6, sent(50, rank=1))
    kept.keep(6, sent(51, rank=1))
    assert kept.keep(7, sent(51, rank=2)) and kept.ranks == (1, 2)
    assert not kept.keep(8, sent(51, rank=3)) and kept.ranks == (1, 2)
    assert kept.keep(6, sent(51, rank=1)) and kept.bytes == 300
