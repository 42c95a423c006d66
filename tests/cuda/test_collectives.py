"""Collectives that are new or changed in PyTorch 2.14 work on Keepstep's groups, also during a recovery."""

from __future__ import annotations

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import keepstep
from keepstep.worker.process.torch_internals import RELEASE
from tests.cuda.lane import Lane

pytestmark = pytest.mark.skipif(RELEASE < (2, 14), reason="needs PyTorch 2.14")


def gathers_and_exchanges() -> None:
    run = keepstep.init(backend="auto")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1, device=run.device))
    optimizer = torch.optim.SGD(model.parameters())
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=8):
        with step:
            own, received, peer = torch.tensor([1.0 + run.rank]), torch.zeros(1), 1 - run.rank
            exchange = [dist.P2POp(dist.isend, own, peer), dist.P2POp(dist.irecv, received, peer)]
            for work in dist.batch_isend_irecv(exchange):
                work.wait()
            gathered = torch.zeros(2, device=run.device)
            dist.gather_single(received.to(run.device), gathered if run.rank else None, dst=1)
            run.report(first=gathered[0].item(), second=gathered[1].item())
            model(gathered).sum().backward()
            optimizer.step()
            optimizer.zero_grad()


def test_gather_single_and_batched_cpu_sends(lane: Lane) -> None:
    job = lane.assert_recovers(gathers_and_exchanges, "rank=1,step=5,at=forward")
    assert job.reports.counted(1)[7].values == {"first": 2, "second": 1}


def misses_a_monitored_barrier() -> None:
    run = keepstep.init(backend="auto")
    group = dist.new_group()
    assert group.name() == "nccl"
    with pytest.warns(UserWarning, match="does not call"):
        group.register_pre_hook(1, print)
    if run.rank == 1:
        dist.barrier()
    with pytest.raises(
        RuntimeError, match=("Rank 1 failed to pass", "Rank 1 successfully reached")[run.rank]
    ):
        dist.monitored_barrier(group, timedelta(seconds=0.1))
    if run.rank == 0:
        dist.barrier()
    dist.barrier()


def test_model_aware_group_names_its_backend_and_a_late_rank(lane: Lane) -> None:
    job = lane.run(misses_a_monitored_barrier)
    assert job.status == 0, job.output
