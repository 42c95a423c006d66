"""Time spent waiting for other ranks is separated from compute time, including DDP's waits in C++."""

from __future__ import annotations

import _thread
import threading
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from keepstep.model_aware.collectives.ddp import ElasticBucketGroup
from keepstep.model_aware.collectives.process_group import ElasticGroup
from keepstep.model_aware.loop.cuda_timing import install
from tests.unit.worker.fake_gpu import Gpu
from tests.unit.worker.groups.test_gloo import connected

pytestmark = pytest.mark.slow

LATE_S = 1.0  # long compared with scheduling delays on a busy machine


def run_ranks(step: Callable[[int], None], count: int) -> None:
    """Run the ranks in raw threads, like autograd's. `threading` threads would count as background threads."""
    ended = [threading.Event() for _ in range(count)]

    def run(rank: int) -> None:
        step(rank)
        ended[rank].set()

    for rank in range(count):
        _thread.start_new_thread(run, (rank,))
    assert all(event.wait(20) for event in ended)


@pytest.mark.parametrize("clock", ["the host's", "the device's"])
@pytest.mark.parametrize("waits_in", ["Python", "C++", "DDP's reducer"])
def test_wait_time_is_counted_for_all_but_the_late_rank(waits_in: str, clock: str) -> None:
    groups = connected(0)
    if clock == "the device's":
        for group in groups:
            session: Any = SimpleNamespace(groups=group.registry, generation_number=0)
            install(session, Mock(), Gpu(time.monotonic))
    waited_s: dict[int, float] = {}

    def step(group: ElasticGroup, rank: int) -> None:
        waits, began_ns = group.registry.waits, time.monotonic_ns()
        waits.take(0)
        time.sleep(LATE_S if rank == 2 else 0.0)  # compute time
        asked: Any = ElasticBucketGroup(group) if waits_in == "DDP's reducer" else group
        bucket = asked.allreduce([torch.ones(100)], torch.distributed.AllreduceOptions())
        if waits_in != "Python":
            bucket.get_future().wait()
            bucket = group.allreduce([torch.ones(1)])  # the loss, for a log
        bucket.wait()
        spent_ns = time.monotonic_ns() - began_ns
        waited_s[rank] = (spent_ns - waits.take(spent_ns)) / 1e9

    run_ranks(lambda rank: step(groups[rank], rank), len(groups))
    assert min(waited_s[0], waited_s[1]) > 0.8 * LATE_S > 4 * waited_s[2]
    if clock == "the host's":
        assert {group.registry.waits.take(7) for group in groups} == {7}
    for group in groups:
        group.registry.fabric.abort()  # type: ignore[union-attr]
        group.registry.detach()
