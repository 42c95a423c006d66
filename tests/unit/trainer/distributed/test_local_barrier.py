"""The shared-memory barrier returns the maximum, waits for all ranks, and can be interrupted."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

import pytest

from keepstep.trainer.distributed.barriers import NodeGate
from keepstep.wire.shared_memory import Page

GENERATION = 7
WAIT_S = 20.0


@pytest.fixture
def pages(tmp_path: Path) -> list[str]:
    paths = [str(tmp_path / f"worker-{number}.page") for number in range(3)]
    for number, path in enumerate(paths):
        Page.create(path, number, 4096).close()
    return paths


def gate_of(pages: list[str], rank: int, generation: int = GENERATION) -> NodeGate:
    return NodeGate(generation, pages[rank], [path for path in pages if path != pages[rank]])


def in_processes(pages: list[str], play: object) -> list[int]:
    """Fork one process per rank. Each exits with the result of `run_rank(rank)`."""
    children = []
    for rank in range(len(pages)):
        child = os.fork()
        if child == 0:
            try:
                os._exit(play(rank))  # type: ignore[operator]
            except BaseException:
                os._exit(99)
        children.append(child)
    return [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]


def test_all_ranks_get_the_maximum_in_consecutive_barriers(pages: list[str]) -> None:
    def play(rank: int) -> int:
        gate = gate_of(pages, rank)
        for count in range(500):
            planned = GENERATION + 1 + count % 3 if rank == count % 3 else 0
            if gate.reduce(planned, lambda: False) != GENERATION + 1 + count % 3:
                return 1
        return 0

    assert in_processes(pages, play) == [0, 0, 0]


def test_barrier_waits_for_the_last_rank(pages: list[str]) -> None:
    first, second, last = (gate_of(pages, rank) for rank in range(3))
    passed: list[int | None] = []
    threads = [
        threading.Thread(target=lambda gate=gate: passed.append(gate.reduce(0, lambda: False)))
        for gate in (first, second)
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


def test_interruption_unblocks_waiter_promptly(pages: list[str]) -> None:
    gate = gate_of(pages, 0)
    interrupted = threading.Event()
    answers: list[int | None] = [1]
    thread = threading.Thread(target=lambda: answers.append(gate.reduce(0, interrupted.is_set)))
    thread.start()
    thread.join(0.1)
    assert thread.is_alive()
    interrupted.set()
    thread.join(WAIT_S)
    assert answers == [1, None]


def test_words_from_older_generation_are_ignored(pages: list[str]) -> None:
    older = [gate_of(pages, rank, GENERATION) for rank in range(3)]
    for gate in older[1:]:
        gate.reduce(0, lambda: True)  # they contribute, and are interrupted before they see the others
    assert older[0].reduce(0, lambda: False) == 0  # all ranks of that generation have contributed
    deadline_s = time.monotonic() + 0.1
    newer = gate_of(pages, 0, GENERATION + 1)
    assert newer.reduce(0, lambda: time.monotonic() > deadline_s) is None


def test_single_rank_passes_immediately(pages: list[str]) -> None:
    gate = NodeGate(GENERATION, pages[0], [])
    assert gate.reduce(0, lambda: False) == 0
    assert gate.reduce(GENERATION + 2, lambda: False) == GENERATION + 2
