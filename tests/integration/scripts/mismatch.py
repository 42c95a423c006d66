"""Rank 0 calls a barrier in step 4 that rank 1 does not: before the forward pass, or after the backward pass."""

import sys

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
        if is_due and sys.argv[1] == "after":
            dist.barrier()
        optimizer.step()
        optimizer.zero_grad()
