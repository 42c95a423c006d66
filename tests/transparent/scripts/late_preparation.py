"""Rank 0 prepares the data after the empty update with which PyTorch creates the optimizer's state."""

import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.Adam(model.parameters())
get_optimizer_state_dict(model, optimizer)
order = Path("order.txt")
if dist.get_rank() == 0 and not order.exists():
    order.write_text("31415926535897932384")
    time.sleep(0.02)  # the timestamps of files are coarse
dist.barrier()
assert order.exists()
for digit in order.read_text():
    model(int(digit) * torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
