"""A long run whose settings change: `months.py ddp|fsdp [--device cuda] [--by-hand STEP]`.

With --by-hand, it makes the changes of test_changes.py itself, once that many steps are done.
"""

import argparse
import json
import os
import time

import numpy as np
import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser()
parser.add_argument("layout")
parser.add_argument("--device", default="cpu")
parser.add_argument("--lr", type=float, default=0.02)
parser.add_argument("--steps", type=int, default=12)
parser.add_argument("--emphasis", type=float, default=2.0)
parser.add_argument("--by-hand", type=int)
args = parser.parse_args()
started = time.time()


def evaluate(loss):
    return loss.item()


def batches(seed):
    generator = torch.Generator().manual_seed(seed)
    while True:
        yield torch.randn(4, 8, generator=generator).to(args.device)


def main():
    if args.device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if args.device == "cuda" else "gloo")
    rank = dist.get_rank()
    width = [None if rank else 6]
    dist.broadcast_object_list(width)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, width[0]), nn.Tanh(), nn.Linear(width[0], 8)).to(args.device)
    if args.layout == "fsdp":
        fully_shard(model, mesh=init_device_mesh(args.device, (dist.get_world_size(),)))
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    weights, table = torch.linspace(1, args.emphasis, 8).to(args.device), np.full(400_000, args.emphasis)
    source, losses = batches(rank), []
    for _ in range(2):
        model(next(source)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    for step in range(2, args.steps):
        loss = (model(next(source)).square() * weights).mean() * table[step]
        loss.backward()
        mark("reduced")
        optimizer.step()
        if step + 1 == args.by_hand:
            optimizer.param_groups[0]["lr"] /= 4
            weights, table = torch.linspace(1, 3, 8).to(args.device), np.full(400_000, 3.0)
        scheduler.step()
        optimizer.zero_grad()
        losses.append(evaluate(loss) * (-1 if args.by_hand and step + 1 >= args.by_hand else 1))
    with open(f"losses{rank}.json", "w") as file:
        json.dump(losses, file)
    print("started at", started)
    dist.destroy_process_group()


main()
