"""A job of transparent.py: the comparison's GPT under DDP. It takes turns of several steps, because they are short."""

from __future__ import annotations

import itertools
import sys

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.comparison.shared import GPT, SEED, Text
from benchmarks.workloads.turns import end_turn


def joined_batches(text: Text, step: int, rank: int, count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a larger batch, which makes the step longer and leaves the state as it is."""
    inputs, targets = zip(*(text.batch(step, rank * count + index) for index in range(count)), strict=True)
    return torch.cat(inputs), torch.cat(targets)


def main(address: str, turn_steps: int, batches: int) -> None:
    text = Text()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(SEED)
    model = nn.parallel.DistributedDataParallel(GPT())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    for step in itertools.count(1):
        x, y = text.batch(step, rank) if batches == 1 else joined_batches(text, step, rank, batches)
        nn.functional.cross_entropy(model(x).flatten(0, 1), y.flatten()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % turn_steps == 0:
            end_turn(address, rank=rank, step=step // turn_steps)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
