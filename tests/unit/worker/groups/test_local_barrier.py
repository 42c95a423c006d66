"""The shared-memory barrier returns the maximum, waits for all ranks, and can be interrupted."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

import pytest

from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.groups.barriers import LocalBarrier

GENERATION = 7
WAIT_S = 20.0


@pytest.fixture
def segments(tmp_path: Path) -> list[str]:
    paths = [str(tmp_path / f"worker-{number}.page") for number in range(3)]
    for number, path in enumerate(paths):
        WorkerSegment.create(path, number, 4096).close()
    return paths


def make_barrier(segments: list[str], rank: int, generation: int = GENERATION) -> LocalBarrier:
    return LocalBarrier(generation, segments[rank], [path for path in segments if path != segments[rank]])


def in_processes(segments: list[str], run_rank: object) -> list[int]:
    """Fork one process per rank. Each exits with the result of `run_rank(rank)`."""
    children = []
    for rank in range(len(segments)):
        child = os.fork()
        if child == 0:
            try:
                os._exit(run_rank(rank))  # type: ignore[operator]
            except BaseException:
                os._exit(99)
        children.append(child)
    return [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]


@pytest.mark.slow
def test_all_ranks_get_the_maximum_in_consecutive_barriers(segments: list[str]) -> None:
    def run_rank(rank: int) -> int:
        barrier = make_barrier(segments, rank)
        for count in range(500):
            planned = GENERATION + 1 + count % 3 if rank == count % 3 else 0
            if barrier.reduce(planned, lambda: False) != GENERATION + 1 + count % 3:
                return 1
        return 0

    assert in_processes(segments, run_rank) == [0, 0, 0]


def test_barrier_waits_for_the_last_rank(segments: list[str]) -> None:
    first, second, last = (make_barrier(segments, rank) for rank in range(3))
    passed: list[int | None] = []
    threads = [
        threading.Thread(target=lambda barrier=barrier: passed.append(barrier.reduce(0, lambda: False)))
        for barrier in (first, second)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(0.2)
    assert passed == []
    assert last.reduce(GENERATION + 1, lambda: False) == GENERATION + 1
    for thread in threads:
        thread.join(WAIT_S)
    assert passed == [GENERATION + 1, GENERATION + 1]


def test_interruption_unblocks_waiter_promptly(segments: list[str]) -> None:
    barrier = make_barrier(segments, 0)
    interrupted = threading.Event()
    answers: list[int | None] = [1]
    thread = threading.Thread(target=lambda: answers.append(barrier.reduce(0, interrupted.is_set)))
    thread.start()
    thread.join(0.1)
    assert thread.is_alive()
    interrupted.set()
    thread.join(WAIT_S)
    assert answers == [1, None]


def test_words_from_older_generation_are_ignored(segments: list[str]) -> None:
    older = [make_barrier(segments, rank, GENERATION) for rank in range(3)]
    for barrier in older[1:]:
        barrier.reduce(0, lambda: True)  # they contribute, and are interrupted before they see the others
    assert older[0].reduce(0, lambda: False) == 0  # all ranks of that generation have contributed
    deadline_s = time.monotonic() + 0.1
    newer = make_barrier(segments, 0, GENERATION + 1)
    assert newer.reduce(0, lambda: time.monotonic() > deadline_s) is None


def test_single_rank_passes_immediately(segments: list[str]) -> None:
    barrier = LocalBarrier(GENERATION, segments[0], [])
    assert barrier.reduce(0, lambda: False) == 0
    assert barrier.reduce(GENERATION + 2, lambda: False) == GENERATION + 2
