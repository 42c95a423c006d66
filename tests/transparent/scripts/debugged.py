"""Stops at a breakpoint on rank 1, before and after that rank fails. Spares read all the input that they can get."""

import os
import sys

if b"RANK" not in os.environb:
    assert sys.stdin.read() == ""

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(12):
    model(torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step in (3, 9):
        dist.breakpoint(1)
