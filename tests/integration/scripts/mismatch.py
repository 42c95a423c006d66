"""Rank 0 calls a barrier in step 4 that rank 1 does not: before the forward pass, or after the backward pass.

In the latter case, an asynchronous all-reduce completes while rank 0 waits in the barrier.
"""

import sys
import time

import torch
import torch.distributed as dist

import keepstep

run = keepstep.init()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)

for step in run.steps(until=10):
    with step:
        is_due = run.rank == 0 and step.number == 4
        if is_due and sys.argv[1] == "before":
            dist.barrier()
        model(torch.ones(2, 4)).sum().backward()
        if step.number == 4 and sys.argv[1] == "after":
            time.sleep(run.rank)
            work = dist.all_reduce(torch.ones(1), async_op=True)
            if is_due:
                dist.barrier()
            work.wait()
        optimizer.step()
        optimizer.zero_grad()
