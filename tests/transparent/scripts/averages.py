"""Keeps weights that no optimizer updates, in many ways: `averages.py ddp|fsdp FOLDER [cuda]`.

Before each update, rank 0 writes them to FOLDER under the names that an export should use.
"""

import copy
import os
import sys
from types import SimpleNamespace

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

LAYOUT, FOLDER, DEVICE = (*sys.argv[1:], "cpu")[:3]


def build():
    torch.manual_seed(0)
    # The first weight is too large for a snapshot once a replica is known to hold it.
    net = nn.Sequential(nn.Linear(600, 601), nn.Tanh(), nn.Linear(601, 1)).to(DEVICE)
    return fully_shard(net, mesh=mesh) if LAYOUT == "fsdp" else net


@torch.no_grad()
def follow(averages):
    for average, weight in zip(averages, net.parameters(), strict=True):
        average.lerp_(weight, 0.1)


def write(step, holders):
    states = {
        name: {
            key: (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).cpu()
            for key, tensor in (holder if isinstance(holder, dict) else holder.state_dict()).items()
        }
        for name, holder in holders.items()
    }
    if dist.get_rank() == 0:
        torch.save(states, f"{FOLDER}/expected-{step}.pt")


def main():
    target = build()
    teacher = nn.Linear(600, 2, bias=False).requires_grad_(False).to(DEVICE)  # constant, so not exported
    trainer = SimpleNamespace(callbacks=[SimpleNamespace(state={"ema": build()})])
    norm = nn.BatchNorm1d(2000).requires_grad_(False).to(DEVICE)
    shadow = [weight.detach().clone() for weight in net.parameters()]
    late, private = {}, {}
    if LAYOUT == "ddp" and dist.get_rank() == 0:
        private = copy.deepcopy(net)
    for step in range(1, 9):
        batch = torch.full((2, 600), (step + dist.get_rank()) / 100, device=DEVICE)
        (model(batch) - teacher(batch) - 1).square().mean().backward()
        norm(torch.full((2, 2000), float(step), device=DEVICE))
        mark("reduced")
        write(
            step,
            {
                "ema": ema,
                "target": target,
                "trainer.callbacks.0.state.ema": trainer.callbacks[0].state["ema"],
                "norm": norm,
                "shadow": {str(index): tensor for index, tensor in enumerate(shadow)},
                "late": late,
                "private": private,
            },
        )
        optimizer.step()
        optimizer.zero_grad()
        follow(ema.parameters())
        follow(trainer.callbacks[0].state["ema"].parameters())
        follow(shadow)
        if private:
            follow(private.parameters())
        if step == 2:
            target.load_state_dict(net.state_dict())
            late = torch.optim.swa_utils.AveragedModel(
                nn.Linear(600, 2).to(DEVICE) if LAYOUT == "fsdp" else net
            )
        if late and LAYOUT == "ddp":
            late.update_parameters(net)


if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
mesh = init_device_mesh(DEVICE, (dist.get_world_size(),))
net, ema = build(), build().requires_grad_(False)
model = nn.parallel.DistributedDataParallel(net) if LAYOUT == "ddp" else net
optimizer = torch.optim.Adam(model.parameters())
main()
dist.destroy_process_group()
