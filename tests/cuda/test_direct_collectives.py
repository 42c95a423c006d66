"""The short path of direct collectives is cheap, and leaves unusual calls to the full one."""

from __future__ import annotations

import os
import sys
import threading

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from benchmarks.workloads.collective_cost_job import function_calls
from tests.cuda.stub import control

pytestmark = pytest.mark.timeout(400)

# Under torchrun, an all-reduce takes 18. Before PyTorch 2.15, `torch.compiler.disable` is slower.
MAX_CALLS = 18 + (60 if torch.__version__ >= "2.15" else 70)
if sys.version_info >= (3, 14):
    MAX_CALLS += 2  # the profiler now also reports the `__enter__` of the two locks


def train(in_forward):
    class Layer(torch.nn.Linear):
        def forward(self, step):
            in_forward(step)
            return self.weight.sum() + self.bias.sum()

    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    model = fully_shard(Layer(4, 4).cuda())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(10):
        model(step).backward()
        optimizer.step()


def check_all_reduce(step):
    values = torch.ones(4096, device="cuda")
    # The first call fills caches, and another may run the garbage collector.
    calls = min((function_calls(lambda: dist.all_reduce(values)) for _ in range(3)), key=len)
    assert values.eq(8).all()
    assert step < 8 or len(calls) <= MAX_CALLS, (len(calls), calls)


def count_calls():
    train(check_all_reduce)


def test_direct_collective_takes_few_calls_and_counts_as_overhead(stub):
    job = stub.run(count_calls)
    assert job.status == 0 and "protection off" not in job.output, job.output
    [overhead] = [line for line in job.output.splitlines() if "overhead: " in line]
    assert "collectives" in overhead


def count_calls_without_protection():
    def in_forward(step):
        if step == 2:
            dist.group.WORLD._get_backend(torch.device("cuda"))._comm_ptr()
        check_all_reduce(step)

    train(in_forward)


def test_collective_of_an_unprotected_job_takes_few_calls(stub):
    job = stub.run(count_calls_without_protection)
    assert job.status == 0 and "protection off" in job.output, job.output


def mix_other_calls():
    def in_forward(step):
        values = torch.ones(4096, device="cuda")
        dist.all_reduce(values)
        on_host = torch.ones(2)
        dist.all_reduce(on_host)
        with pytest.raises((RuntimeError, ValueError)):
            dist.all_gather_into_tensor(torch.empty(3, device="cuda"), values)
        control.configure(collective_ms=100)
        work = dist.all_reduce(values, async_op=True)
        with torch.cuda.stream(torch.cuda.Stream()):
            work.wait()
            dist.all_reduce(values)
            assert values.eq(8).all() and on_host.eq(2).all()
        control.configure(collective_ms=0)
        if step == 7:
            thread = threading.Thread(target=dist.all_reduce, args=(values,))
            thread.start()
            thread.join()

    train(in_forward)


def test_other_calls_on_the_same_group_keep_their_checks(stub):
    job = stub.run(mix_other_calls)
    assert job.status == 0 and not job.ledger("incident"), job.output
    assert "it runs in a thread of the script" in job.output, job.output
