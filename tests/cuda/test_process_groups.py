"""Device selection, and the parts of torch.distributed that reach into a group's backend."""

from __future__ import annotations

import os
import time
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed import batch_isend_irecv

import keepstep
from keepstep.worker.groups.cuda_group import NcclGroup
from tests.cuda import hardware
from tests.cuda.lane import Lane

pytestmark = pytest.mark.timeout(300)


def selects_its_gpu() -> keepstep.Run:
    run = keepstep.init("auto")
    assert run.device == torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    assert torch.cuda.current_device() == run.device.index
    return run


def communicate(run: keepstep.Run, group: dist.ProcessGroup) -> None:
    own, other = (torch.full((1,), run.rank + 1.0, device=run.device) for _ in range(2))
    peer = 1 - run.rank
    [work] = batch_isend_irecv([dist.P2POp(dist.isend, own, peer), dist.P2POp(dist.irecv, other, peer)])
    work.wait()
    assert other.item() == peer + 1
    with dist._coalescing_manager(group, run.device):
        dist.broadcast(own, 0, group)
        dist.broadcast(other, 0, group)
    assert (own.item(), other.item()) == (1, 2)
    for tensor in (own.cpu(), own):
        work = dist.all_reduce(tensor, async_op=True)
        work.wait()
        assert work.result()[0].item() == work.get_future().wait()[0].item() == 2
    gathered = [own.clone(), own.clone()]
    dist.gather(own + run.rank, gathered if run.rank else None, dst=1)
    assert gathered[1].item() == 2 + run.rank
    dist.monitored_barrier(timeout=timedelta(seconds=60))
    dist.barrier(device_ids=[run.device.index])


def uses_backend_features() -> None:
    run = selects_its_gpu()
    options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    options.config.max_ctas = 8
    with pytest.warns(UserWarning, match="--hang-timeout"):
        group = dist.new_group(pg_options=options, timeout=timedelta(seconds=1))
    with pytest.raises(AttributeError, match="not available under Keepstep"):
        group._get_backend(run.device).register_mem_pool(None)
    communicate(run, group)
    applied = group.inner.backend.options
    assert applied.is_high_priority_stream and applied.config.max_ctas == 8
    model = torch.nn.Linear(1, 1, device="cuda:0")
    optimizer = torch.optim.SGD(model.parameters())
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=1):
        with step:
            communicate(run, group)
            optimizer.step()


def test_backend_features_and_warning_for_another_gpu(lane: Lane) -> None:
    job = lane.run(uses_backend_features)
    assert job.status == 0, job.output
    assert job.worker_log().count("is on cuda:0, but this worker's GPU is") == (
        0 if hardware.shares_gpu() else 1
    )


def selects_its_gpu_unprotected() -> None:
    del os.environ["RANK"], os.environ["WORLD_SIZE"]
    os.environ["LOCAL_RANK"] = "1"
    selects_its_gpu()
    dist.destroy_process_group()


@pytest.mark.several_gpus
def test_device_is_selected_without_the_launcher(lane: Lane) -> None:
    lane.spawn(selects_its_gpu_unprotected)


def two_of_three_ranks_exchange() -> None:
    """PyTorch allows this once all ranks have used the group, which a recovery must not undo."""
    run = keepstep.init("auto")
    dist.barrier(device_ids=[run.device.index])
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1, device=run.device)
    model = torch.nn.parallel.DistributedDataParallel(model, process_group=dist.new_group())
    optimizer = torch.optim.SGD(model.parameters())
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=8):
        with step:
            own, other = (torch.full((1,), run.rank + 1.0, device=run.device) for _ in range(2))
            if run.rank < 2:
                peer = 1 - run.rank
                exchange = [dist.P2POp(dist.isend, own, peer), dist.P2POp(dist.irecv, other, peer)]
                for work in batch_isend_irecv(exchange):
                    work.wait()
            loss = model(other).square().sum()
            loss.backward()
            run.report(loss=loss.item())
            optimizer.step()
            optimizer.zero_grad()


def test_batched_sends_between_some_ranks_of_a_group(lane: Lane) -> None:
    lane.assert_recovers(two_of_three_ranks_exchange, "rank=1,step=5,at=backward", ranks=3)


def sends_after_the_loop() -> None:
    run = keepstep.init("auto")
    model = torch.nn.Linear(1, 1, device=run.device)
    optimizer = torch.optim.SGD(model.parameters())
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=1):
        with step:
            optimizer.step()
    dist.broadcast(torch.ones(1, device=run.device), src=1)
    dist.destroy_process_group()
    aborted = Path(os.environ["KEEPSTEP_RUN_DIR"], "aborted")
    if run.rank == 1:
        abort = NcclGroup.abort
        NcclGroup.abort = lambda group: (aborted.touch(), abort(group))
    else:
        time.sleep(2)
        assert not aborted.exists()


def test_sender_keeps_its_communicator_until_its_peers_exit(lane: Lane) -> None:
    """A real send can complete before its data has left the node, and an abort discards that data."""
    job = lane.run(sends_after_the_loop)
    assert job.status == 0 and (job.run_dir / "aborted").exists(), job.output
