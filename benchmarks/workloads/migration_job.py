"""Workload of migration.py: a DDP model of configurable size that trains in bursts."""

from __future__ import annotations

import argparse
import sys
from itertools import pairwise
from pathlib import Path

import torch
from torch import nn

sys.path.append(str(Path(__file__).resolve().parents[2]))  # the repository root

import keepstep
from benchmarks.support.permit import pause
from benchmarks.workloads.model import block, parallelize

INPUTS, OUTPUTS, BATCH = 64, 16, 32
PAUSE_LIMIT_S = 300.0


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--width", type=int, required=True)
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--permit", type=Path)
    parser.add_argument("--end", type=Path, help="a file with the step at which to leave the loop early")
    args = parser.parse_args()

    run = keepstep.init(symmetric=True)
    torch.manual_seed(0)
    sizes = [INPUTS] + [args.width] * args.layers
    blocks = [block(inputs, outputs) for inputs, outputs in pairwise(sizes)]
    model = parallelize(blocks, nn.Linear(args.width, OUTPUTS), "ddp", run.world_size, run.device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    run.protect(model=model, optimizer=optimizer)
    torch.manual_seed(100 + run.rank)

    for step in run.steps(until=args.steps):
        if run.live:
            pause(args.permit, step.number, PAUSE_LIMIT_S)
            if args.end and step.number >= int(args.end.read_text()):
                break
        with step:
            inputs = torch.randn(BATCH, INPUTS)
            loss = (model(inputs) - torch.sin(2 * inputs[:, :OUTPUTS])).square().mean()
            loss.backward()
            run.report(loss=loss.item())
            optimizer.step()
            optimizer.zero_grad()
    run.finish(lambda: None)


if __name__ == "__main__":
    main()
