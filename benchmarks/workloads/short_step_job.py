"""A job of transparent.py and optimizations.py: the comparison's GPT under DDP."""

from __future__ import annotations

import itertools
import sys

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.comparison.shared import GPT, SEED, Text
from benchmarks.workloads.turns import end_turn


def main(address: str) -> None:
    text = Text()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(SEED)
    model = nn.parallel.DistributedDataParallel(GPT())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    for step in itertools.count(1):
        x, y = text.batch(step, rank)
        nn.functional.cross_entropy(model(x).flatten(0, 1), y.flatten()).backward()
        optimizer.step()
        optimizer.zero_grad()
        end_turn(address, rank=rank, step=step)


if __name__ == "__main__":
    main(sys.argv[1])
