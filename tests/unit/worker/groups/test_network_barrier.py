"""The network barrier returns the maximum, waits for all ranks, and is unblocked by an abort."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch

from keepstep.errors import UsageError
from keepstep.model_aware.collectives.process_group import ElasticGroup
from keepstep.worker.groups.barriers import BARRIER_TAG, NetworkBarrier
from tests.unit.worker.groups.test_gloo import connected

WAIT_S = 20.0


def make_barriers(groups: list[ElasticGroup]) -> list[NetworkBarrier]:
    return [NetworkBarrier(group.inner, rank, len(groups)) for rank, group in enumerate(groups)]


def start(count: int, run_rank: Callable[[int], Any]) -> list[threading.Thread]:
    threads = [threading.Thread(target=run_rank, args=(rank,), daemon=True) for rank in range(count)]
    for thread in threads:
        thread.start()
    return threads


def end(groups: list[ElasticGroup]) -> None:
    for group in groups:
        assert group.registry.fabric is not None
        group.registry.fabric.abort()


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 6])
def test_all_ranks_get_the_maximum_in_consecutive_barriers(size: int) -> None:
    groups = connected(0, size)
    gates = make_barriers(groups)
    results: list[list[int]] = [[] for _ in groups]

    def run_rank(rank: int) -> None:
        for count in range(4 * size):
            groups[rank].wait_for(gates[rank].contribute(100 + count if rank == count % size else 0))
            results[rank].append(gates[rank].largest)

    for thread in start(size, run_rank):
        thread.join(WAIT_S)
    assert results == [[100 + count for count in range(4 * size)]] * size
    end(groups)


@pytest.mark.slow
def test_barrier_waits_for_the_last_rank_until_aborted() -> None:
    groups = connected(0, 5)
    gates, outcomes = make_barriers(groups), []

    def run_rank(rank: int) -> None:
        try:
            groups[rank].wait_for(gates[rank].contribute(1))
            outcomes.append("passed")
        except RuntimeError:
            outcomes.append("failed")

    threads = start(4, run_rank)  # the fifth rank never arrives
    for thread in threads:
        thread.join(0.1)
    assert outcomes == []
    end(groups)
    for thread in threads:
        thread.join(WAIT_S)
    assert outcomes == ["failed"] * 4


@pytest.mark.slow
def test_script_cannot_use_the_barrier_tag() -> None:
    (group,) = connected(0, 1)
    with pytest.raises(UsageError, match="tag 2147483647 is reserved by Keepstep"):
        group.send([torch.ones(1)], 0, BARRIER_TAG)
    end([group])
