"""A sharded model whose rank 1 reaches each update last: `straggler.py fsdp|hsdp STEPS cpu|cuda`."""

import os
import sys
import time

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

LAYOUT, STEPS, DEVICE = sys.argv[1], int(sys.argv[2]), sys.argv[3]
WIDTH = 16
LAG_S = 0.3

if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
if LAYOUT == "hsdp":
    mesh = init_device_mesh(DEVICE, (2, 2), mesh_dim_names=("replicate", "shard"))
else:
    mesh = init_device_mesh(DEVICE, (dist.get_world_size(),))
torch.manual_seed(0)
model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(6))).to(DEVICE)
for module in (*model, model):
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, foreach=False)
data = torch.Generator().manual_seed(dist.get_rank())

losses = []
for _ in range(STEPS):
    batch = torch.randn(4, WIDTH, generator=data).to(DEVICE)
    loss = (model(batch) - batch.flip(1)).square().mean()
    loss.backward()
    losses.append(loss.item())
    if dist.get_rank() == 1:
        time.sleep(LAG_S)
    mark("reduced")
    optimizer.step()
    optimizer.zero_grad()

with open(f"losses-{dist.get_rank()}.txt", "w") as file:
    file.write(f"{losses}\n")
dist.destroy_process_group()
