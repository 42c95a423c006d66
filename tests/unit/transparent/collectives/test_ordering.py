"""Which later calls must wait for a group's logged NCCL collectives."""

import pytest
import torch

from keepstep.transparent.collectives.operations.calls import CallSummary
from keepstep.transparent.collectives.operations.ordering import PendingResults
from keepstep.transparent.collectives.operations.work import PendingWork
from keepstep.worker.groups.work import WaitTimer


def new_work():
    return PendingWork([], WaitTimer(), lambda: False, device=None, early_future=True)


@pytest.mark.parametrize(
    ("start", "stop", "overlaps"),
    [
        (0, 2, False),
        (4, 8, False),
        (10, 12, False),
        (3, 3, False),
        (0, 3, True),
        (9, 12, True),
        (0, 12, True),
    ],
)
def test_only_a_call_on_pending_memory_waits(start, stop, overlaps):
    flat = torch.zeros(12)
    pending = PendingResults(work := new_work())
    pending.add(work, [flat[8:10], flat[2:4]])
    call = CallSummary("_allgather_base", (torch.zeros(1), flat[start:stop]), nccl=True)
    assert pending.overlaps(call) == overlaps


def test_direct_collective_does_not_make_the_host_wait_for_buckets():
    first_bucket, own, second_bucket = (new_work() for _ in range(3))
    pending = PendingResults(first_bucket)
    pending.add(first_bucket, [])
    first_bucket.get_future()
    assert pending.latest_of_script() is None
    pending.add(own, [])
    pending.add(second_bucket, [])
    second_bucket.get_future()
    assert pending.latest_of_script() is own
