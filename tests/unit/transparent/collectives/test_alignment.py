"""Ranks that reach different numbers of commit points are detected, and slow ones are not."""

import time

import pytest
import torch
import torch.distributed as dist

from keepstep.transparent.collectives import watcher
from keepstep.transparent.collectives.connections import alignment
from tests.support.waiting import wait_until
from tests.unit.transparent.collectives.cluster import Rank


@pytest.fixture(autouse=True)
def _check_often(monkeypatch):
    monkeypatch.setattr(alignment, "FIRST_CHECK_S", 0.02)
    monkeypatch.setattr(watcher, "WATCH_INTERVAL_S", 0.01)


def reduce(rank):
    rank.world.allreduce([torch.ones(1)], dist.AllreduceOptions()).wait()


def exchange(rank):
    (rank.world.send if rank.rank else rank.world.recv)([torch.ones(1)], 1 - rank.rank, 0).wait()


@pytest.mark.parametrize("logs", [True, False])
@pytest.mark.parametrize("communicate", [reduce, exchange])
def test_extra_commit_point_releases_the_barrier(make_cluster, communicate, logs):
    def script(rank):
        if not logs:
            rank.collectives.stop_logging()
        passed = rank.rank == 0 and rank.commit()
        communicate(rank)
        return passed, rank.collectives.watcher.misaligned

    assert make_cluster("aa").each(script) == [(False, True)] * 2


def test_message_that_spans_a_commit_point_releases_both_ranks(make_cluster):
    def script(rank):
        work = rank.world.recv([torch.ones(1)], 1, 0) if rank.rank == 0 else None
        passed = rank.commit()
        (work or rank.world.send([torch.ones(1)], 0, 0)).wait()
        return passed

    assert make_cluster("aa").each(script) == [False, False]


def test_exit_barrier_does_not_pair_with_a_step(make_cluster):
    cluster = make_cluster("aaa")
    assert cluster.each(lambda rank: rank.commit(final=rank.rank == 1)) == [False] * 3
    assert all(rank.collectives.watcher.misaligned for rank in cluster.ranks)


@pytest.mark.slow
def test_slow_rank_is_not_misaligned(make_cluster):
    def script(rank):
        for late in range(3):
            time.sleep(0.1 * (rank.rank == late))
            reduce(rank)
            time.sleep(0.1 * (rank.rank == late))
            assert rank.commit(final=late == 2)

    make_cluster("aaa").each(script)


def test_replacement_with_an_extra_collective_diverges(make_cluster):
    cluster = make_cluster("aa")
    cluster.replace(1)
    survivor, replacement = cluster.ranks
    cluster.start(Rank.commit, survivor)
    replacement.world.allreduce([torch.ones(1)], dist.AllreduceOptions())
    wait_until(lambda: replacement.diverged, 60)
    assert not survivor.collectives.watcher.misaligned
