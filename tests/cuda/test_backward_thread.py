"""Hooks of a GPU's backward pass run on autograd's thread, which must count as the training thread."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import torch
import torch.distributed as dist

import keepstep
from tests.cuda.stub import control
from tests.support.waiting import wait_until


def run_in_backward(call) -> None:
    def hook(gradient):
        assert threading.current_thread() is not threading.main_thread()
        call()

    leaf = torch.ones(1, device="cuda", requires_grad=True)
    leaf.register_hook(hook)
    leaf.sum().backward()


def waits_for_a_peer_in_backward():
    keepstep.init("nccl")
    seen = Path(os.environ["KEEPSTEP_RUN_DIR"], "seen")

    def watch():
        wait_until(dist.group.WORLD.registry.host_waits, 15, "the wait")
        seen.touch()

    if dist.get_rank() == 0:
        threading.Thread(target=watch).start()
    else:
        wait_until(seen.exists, 15, "the monitor's view of rank 0")
    run_in_backward(lambda: dist.all_reduce(torch.ones(1)))


def test_rank_that_waits_in_backward_counts_as_blocked(lane):
    job = lane.run(waits_for_a_peer_in_backward)
    assert job.status == 0, job.output


def synchronizes_in_backward():
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).cuda())
    optimizer = torch.optim.SGD(model.parameters())
    control.configure(collective_ms=50)

    def reduce():
        dist.all_reduce(total := torch.ones(1, device="cuda"), async_op=True)
        torch.cuda.synchronize()
        assert total.item() == 2

    for _ in range(12):
        run_in_backward(reduce)
        model(torch.ones(4, device="cuda")).sum().backward()
        optimizer.step()


def test_device_synchronization_in_backward_completes_logged_collectives(stub):
    job = stub.run(synchronizes_in_backward)
    assert job.status == 0, job.output
