"""A job of transparent.py: a tiny model under DDP, whose script logs each step as Trainer does in `log_history`."""

from __future__ import annotations

import itertools
import sys
import time

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.workloads.turns import end_turn

TURN_STEPS = 32


def main(address: str, entries: int) -> None:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Linear(16, 16))
    optimizer = torch.optim.AdamW(model.parameters())
    history: list[dict[str, float]] = []
    for turn in itertools.count(1):
        began_s = time.process_time()
        for _ in range(TURN_STEPS):
            loss = model(torch.ones(16)).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            # The first turn stands for a long run.
            for _ in range(entries // TURN_STEPS if turn == 1 else min(1, entries)):
                history.append({"step": len(history), "loss": loss.item(), "learning_rate": 1e-3})
        end_turn(
            address, rank=dist.get_rank(), step=turn, step_s=(time.process_time() - began_s) / TURN_STEPS
        )


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
