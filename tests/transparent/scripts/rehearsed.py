"""Train with a loader and dropout. Usage: rehearsed.py ddp|fsdp [OPTION...]

noisy: backward passes are not deterministic.
hidden: the targets depend on a C library's generator, which no snapshot holds.
"""

import ctypes
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

STEPS = 40
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
LIBC = ctypes.CDLL(None)


def add_noise(gradient):
    noise = torch.frombuffer(bytearray(os.urandom(gradient.numel())), dtype=torch.int8)
    return gradient * (1 + 1e-5 * noise.view(gradient.shape).to(DEVICE))


def main(options):
    if DEVICE == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
    rank = dist.get_rank()
    LIBC.srand48(rank)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 8)).to(DEVICE)
    model = fully_shard(model) if "fsdp" in options else nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    torch.manual_seed(1 + rank)
    for step, batch in enumerate(DataLoader(torch.randn(4 * STEPS, 8), batch_size=4, shuffle=True)):
        output = model(batch.to(DEVICE))
        if "noisy" in options:
            output.register_hook(add_noise)
        target = LIBC.lrand48() % 1000 if "hidden" in options else 0
        loss = (output - target).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        with Path(f"losses-{rank}.txt").open("a") as file:
            file.write(f"{step} {loss.item()}\n")
    dist.destroy_process_group()


main(sys.argv[1:])
