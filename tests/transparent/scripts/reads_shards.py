"""Reads its data from a directory outside the job's own, in one of several ways."""

import argparse
import glob
import os
import sys

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

STEPS = 30

parser = argparse.ArgumentParser()
parser.add_argument("data")
parser.add_argument(
    "--read", choices=["before-init", "mapped", "listed", "steps", "loader"], default="mapped"
)
parser.add_argument("--readers", default="1", help="the ranks that read in every step")
parser.add_argument("--fsdp", action="store_true")
args = parser.parse_args()


def load(number):
    return np.load(f"{args.data}/shard-{number % 3}.npy", mmap_mode="r")


class Shards(torch.utils.data.Dataset):
    def __init__(self, fixed):
        self.fixed = fixed

    def __len__(self):
        return STEPS

    def __getitem__(self, step):
        return torch.tensor((load(step) if self.fixed is None else self.fixed)[step])


def train():
    fixed = np.array(load(0)[:STEPS]) if args.read == "before-init" else None
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    if args.read == "listed":
        fixed = np.load(min(glob.glob(f"{args.data}/*.npy")))[:STEPS].copy()
    if fixed is None and (args.read == "mapped" or str(rank) not in args.readers):
        fixed = load(0)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
    model = fully_shard(model) if args.fsdp else nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    loader = torch.utils.data.DataLoader(Shards(fixed), num_workers=int(args.read == "loader"))
    for step, batch in enumerate(loader):
        loss = model(batch + rank + torch.randn(8)).square().mean()
        if step == 10 and os.path.exists(f"{args.data}/small-gpu-{rank}"):
            raise torch.OutOfMemoryError("CUDA out of memory")
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.destroy_process_group()


try:
    train()
except OSError as error:
    if args.read != "loader":
        raise
    sys.exit(f"cannot train: {type(error).__name__}")  # as Hydra does
