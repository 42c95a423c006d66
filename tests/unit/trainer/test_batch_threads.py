"""gloo's threads preempt nobody, and the script's own thread stays what it was."""

from __future__ import annotations

import os

import torch.distributed as dist

from keepstep.trainer.gloo import GlooFabric


def test_the_threads_of_a_group_are_batch_threads_and_their_maker_is_none() -> None:
    before, own = set(os.listdir("/proc/self/task")), os.sched_getscheduler(0)
    group = GlooFabric("127.0.0.1").connect(dist.HashStore(), 0, 1, 5.0)
    new = set(os.listdir("/proc/self/task")) - before
    assert {os.sched_getscheduler(int(thread)) for thread in new} == {os.SCHED_BATCH}
    assert os.sched_getscheduler(0) == own
    group.barrier().wait()
