"""The model, data and output that the campaign's two scripts share."""

from __future__ import annotations

import argparse
import hashlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

WIDTH, BATCH, STEPS_PER_EPOCH, EPOCHS = 16, 4, 7, 100_000
PAUSE_LIMIT_S = 600.0


def arguments():
    parser = argparse.ArgumentParser()
    parser.add_argument("--parallel", choices=("ddp", "hsdp", "fsdp"), required=True)
    parser.add_argument("--folder", required=True)
    return parser.parse_args()


def build(parallel):
    """Return the model, optimizer, scheduler and loader. Dropout makes each rank's random state matter."""
    rank, size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(7)
    model = nn.Sequential(
        *(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Dropout(0.1)) for _ in range(2)),
        nn.Linear(WIDTH, WIDTH),
    )
    data = TensorDataset(torch.randn(STEPS_PER_EPOCH * BATCH * size, WIDTH))
    if parallel == "ddp":
        model = DistributedDataParallel(model)
    else:
        shape, names = ((size,), ("shard",)) if parallel == "fsdp" else ((2, 2), ("replicate", "shard"))
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=names)
        for part in (model[0], model):
            fully_shard(part, mesh=mesh)
    torch.manual_seed(100 + rank)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=200)
    return model, optimizer, scheduler, DataLoader(data, BATCH, sampler=DistributedSampler(data))


def backward(model, samples):
    loss = (model(samples) - samples.sin()).square().mean()
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    return loss.item()


def may_run(folder, step):
    """Wait until `step` is permitted. Return False if the permit is final and does not include it."""
    deadline_s = time.monotonic() + PAUSE_LIMIT_S
    while time.monotonic() < deadline_s:
        limit, *final = Path(folder, "permit").read_text().split()
        if step < int(limit) or final:
            return step < int(limit)
        time.sleep(0.02)
    raise TimeoutError(f"step {step} was not permitted for {PAUSE_LIMIT_S:.0f} s")


def record(folder, label, optimizer, total):
    """Append a digest of this rank's parameters, optimizer state and sum of losses to its results."""
    digest = hashlib.sha256(total.hex().encode())
    for parameter in optimizer.param_groups[0]["params"]:
        state = optimizer.state.get(parameter, {})
        for tensor in (parameter, *(state[key] for key in sorted(state))):
            local = tensor._local_tensor if isinstance(tensor, DTensor) else tensor
            digest.update(local.detach().numpy().tobytes())
    with open(os.path.join(folder, f"rank-{dist.get_rank()}.txt"), "a") as results:
        results.write(f"{label} {digest.hexdigest()[:16]}\n")
