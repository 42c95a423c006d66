"""Lowers the learning rate once, and leaves a file so that no later run does it again."""

from pathlib import Path

import torch
import torch.distributed as dist
from marks import mark

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
marker = Path(f"decayed-{dist.get_rank()}")
for step in range(24):
    if step == 20 and not marker.exists():
        optimizer.param_groups[0]["lr"] /= 10
        marker.touch()
        mark("decayed")
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
