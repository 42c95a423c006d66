"""DDP with state that differs by rank, in a script that does not use Keepstep's API: `replicated.py STEPS [OPTION]`.

local: from the sixth step on, ranks do not average their gradients.
private: rank 0 alone keeps a running sum that is too large for a snapshot.
"""

import contextlib
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from tests.transparent.scripts.marks import mark

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
rank = dist.get_rank()
torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(8, 1100), nn.BatchNorm1d(1100), nn.Dropout(0.1), nn.Linear(1100, 1000)).cuda()
# Clipping overwrites the reduced buckets, so survivors cannot repeat their collectives, and restart in place.
model = DistributedDataParallel(net, gradient_as_bucket_view=True)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3)
total = torch.zeros(20_000_000 if "private" in sys.argv and rank == 0 else 1, device="cuda")
losses = []
for step in range(int(sys.argv[1])):
    with model.no_sync() if "local" in sys.argv and step >= 5 else contextlib.nullcontext():
        loss = model(torch.randn(6, 8, device="cuda")).square().mean()
        loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    mark("reduced")
    optimizer.step()
    mark("updated")
    scheduler.step()
    optimizer.zero_grad()
    losses.append(total.add_(loss.detach())[-1].item())

with open(f"result-{rank}.txt", "w") as file:
    file.write(f"{losses}\n{[tensor.double().sum().item() for tensor in net.state_dict().values()]}\n")
dist.destroy_process_group()
