"""What the scripts of both modes train. Their arguments are LAYOUT BACKEND.

ddp, fsdp: that wrapper.
sends: DDP on three ranks. Two of them also exchange tensors, in a group that the third never uses.
"""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

LAYOUT, BACKEND = sys.argv[1:3]
DEVICE = "cpu" if BACKEND == "gloo" else "cuda"
STEPS = 30


def build():
    if DEVICE == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(), nn.Linear(16, 8)).to(DEVICE)
    if LAYOUT == "fsdp":
        mesh = init_device_mesh(DEVICE, (dist.get_world_size(),))
        for module in (model[0], model):
            fully_shard(module, mesh=mesh)
    else:
        model = nn.parallel.DistributedDataParallel(model)
    torch.manual_seed(dist.get_rank())
    return model, torch.optim.AdamW(model.parameters(), lr=0.01), dist.new_group()


def exchange(batch, group):
    """With a communicator for each pair, a batched send would not match a single receive."""
    if dist.get_rank() == 1:
        dist.recv(batch, 0, group)
    elif dist.get_rank() == 0 and BACKEND == "nccl2":
        dist.batch_isend_irecv([dist.P2POp(dist.isend, batch, 1, group)])[0].wait()
    elif dist.get_rank() == 0:
        dist.send(batch, 1, group)


def update(model, optimizer, group):
    batch = torch.randn(4, 8, device=DEVICE)
    if LAYOUT == "sends":
        exchange(batch, group)
    (model(batch) - batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def save(model):
    weights = [weight.to_local() if LAYOUT == "fsdp" else weight for weight in model.parameters()]
    Path(f"weights-{dist.get_rank()}.txt").write_text(str([weight.tolist() for weight in weights]))
