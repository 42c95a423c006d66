"""Keeps weight averages that are registered in different ways, or not at all: `averaged.py ddp|fsdp`."""

import sys
from types import SimpleNamespace

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import keepstep

run = keepstep.init()
torch.manual_seed(0)
model = nn.Linear(4, 4)
ema, private = (nn.Linear(4, 4).requires_grad_(False) for _ in range(2))
trainer = SimpleNamespace(callbacks=[SimpleNamespace(target=nn.Linear(4, 4))])
shadow = {name: weight.detach().clone() for name, weight in model.named_parameters()}
if sys.argv[1] == "fsdp":
    for module in (model, ema):
        fully_shard(module, mesh=init_device_mesh("cpu", (run.world_size,)))
else:
    model = nn.parallel.DistributedDataParallel(model)
weights = list(model.parameters())
optimizer = torch.optim.Adam(weights)
run.protect(model=model, optimizer=optimizer, ema=ema, shadow=shadow, per_rank={"own": private})
for step in run.steps(until=6):
    with step:
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        with torch.no_grad():
            for average, weight in zip(ema.parameters(), weights, strict=True):
                average.lerp_(weight, 0.1)
