"""Rank 0 names each checkpoint's directory after the time, and all ranks write into it."""

import os
from datetime import datetime
from time import strftime

import torch
import torch.distributed as dist
from marks import mark


def save(model):
    names = [f"{strftime('%Y%m%d-%H%M%S')}.{datetime.now():%f}"]
    if dist.get_rank() == 0:
        os.mkdir(names[0])
    dist.broadcast_object_list(names)
    dist.barrier()
    mark("named")
    torch.save(model.state_dict(), f"{names[0]}/{dist.get_rank()}.pt")
    dist.barrier()


dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
for step in range(24):
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step in (16, 20):
        save(model)
if dist.get_rank() == 0:
    for number, name in enumerate(sorted(os.listdir())):
        os.rename(name, f"checkpoint-{number}")
