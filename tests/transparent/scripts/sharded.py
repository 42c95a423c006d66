"""A model sharded over two ranks and replicated over two such pairs: `sharded.py hsdp|tp STEPS [cuda]`."""

import os
import sys

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

LAYOUT, STEPS, DEVICE = sys.argv[1], int(sys.argv[2]), (*sys.argv[3:], "cpu")[0]
WIDTH = 16

if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
mesh = init_device_mesh(DEVICE, (2, 2), mesh_dim_names=("replicate", "shard"))
torch.manual_seed(0)
blocks = [nn.Sequential(nn.Linear(WIDTH, 32), nn.GELU(), nn.Linear(32, WIDTH)) for _ in range(3)]
model = nn.Sequential(*blocks).to(DEVICE)
for block in blocks:
    if LAYOUT == "hsdp":
        fully_shard(block, mesh=mesh)
    else:
        parallelize_module(block, mesh["shard"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
if LAYOUT == "hsdp":
    fully_shard(model, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, foreach=False)
data = torch.Generator().manual_seed(
    dist.get_rank() if LAYOUT == "hsdp" else mesh["replicate"].get_local_rank()
)


def loss_of_next_batch():
    batch = torch.randn(4, WIDTH, generator=data).to(DEVICE)
    return (model(batch) - batch.flip(1)).square().mean()


history = []
for _ in range(STEPS):
    for _ in range(2):
        loss_of_next_batch().backward()
    if LAYOUT == "tp":
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad.to_local(), group=mesh.get_group("replicate"))
    mark("before clipping")
    norm = nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=False).full_tensor().item()
    mark("reduced")
    optimizer.step()
    optimizer.zero_grad()
    with torch.no_grad():
        dist.all_reduce(evaluation := loss_of_next_batch())
    history.append((norm, evaluation.item()))
    mark("evaluated")

weights = [parameter.full_tensor().sum().item() for parameter in model.parameters()]
mark("gathered")
with open(f"history-{dist.get_rank()}.txt", "w") as file:
    file.write(f"{history}\n{weights}\n")
dist.destroy_process_group()
