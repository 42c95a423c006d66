"""A job of control.py: one small layer under DDP, so that the controller's part of a recovery is as large as possible."""

from __future__ import annotations

import itertools
import sys
import time

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.workloads.turns import end_turn


def main(address: str, step_s: float) -> None:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for step in itertools.count(1):
        time.sleep(step_s)
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        end_turn(address, rank=dist.get_rank(), step=step)


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
