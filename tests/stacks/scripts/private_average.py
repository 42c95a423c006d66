"""DDP with an average that only rank 0 keeps, and that is too large for a snapshot: `private_average.py FIRST_STEP [cuda]`."""

import hashlib
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from tests.transparent.scripts.marks import mark

FIRST_STEP, DEVICE = int(sys.argv[1]), (*sys.argv[2:], "cpu")[0]
STEPS, WIDTH, DECAYS = 24, 256, 260  # one average per decay: 68 MB, with a model that trains quickly

if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = DistributedDataParallel(nn.Linear(WIDTH, WIDTH).to(DEVICE))
optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
rates = torch.linspace(0.001, 0.5, DECAYS).view(-1, 1, 1).to(DEVICE)
torch.manual_seed(rank)
averages = None
for step in range(STEPS):
    if rank == 0 and step == FIRST_STEP:
        averages = torch.zeros(DECAYS, WIDTH, WIDTH, device=DEVICE)
    model(torch.randn(4, WIDTH).to(DEVICE)).square().mean().backward()
    mark("reduced")
    optimizer.step()
    optimizer.zero_grad()
    if averages is not None:
        averages.mul_(1 - rates).addcmul_(model.module.weight.detach(), rates)
if averages is not None:
    with open("averages.txt", "w") as file:
        file.write(hashlib.sha256(averages.cpu().numpy()).hexdigest())
dist.destroy_process_group()
