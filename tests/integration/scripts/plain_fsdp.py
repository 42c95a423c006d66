"""A plain FSDP2 script: `plain_fsdp.py STEPS`. The file `permit` says for how many steps its data has arrived."""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

WIDTH = int(os.environ.get("WIDTH", "256"))

dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (dist.get_world_size(),))
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Dropout(0.1), nn.Linear(WIDTH, WIDTH))
for module in (model[0], model[3], model):
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)
torch.manual_seed(dist.get_rank())

losses = []
for step in range(int(sys.argv[1])):
    time.sleep(0.05)
    while int(Path("permit").read_text()) <= step:
        time.sleep(0.05)
    batch = torch.randn(4, WIDTH)
    loss = (model(batch) - batch.flip(1)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    losses.append(loss.item())

weights = b"".join(parameter.full_tensor().detach().numpy().tobytes() for parameter in model.parameters())
Path(f"result-{dist.get_rank()}.txt").write_text(f"{losses}\n{hashlib.sha256(weights).hexdigest()}\n")
dist.destroy_process_group()
