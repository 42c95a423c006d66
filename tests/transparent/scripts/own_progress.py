"""Continues from its own files, and keeps them current: `own_progress.py pt|json [--steps N]`."""

import argparse
import json
import os
from pathlib import Path

import torch
import torch.distributed as dist
from marks import mark

parser = argparse.ArgumentParser()
parser.add_argument("form")
parser.add_argument("--steps", type=int, default=20)
args = parser.parse_args()
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
start = torch.load("last.pt") if args.form == "pt" else json.loads(Path("last.json").read_text())
for done in range(args.steps - start):
    step = start + done
    model(torch.full((4,), step / 10)).square().mean().backward()
    mark("reduced")
    optimizer.step()
    optimizer.zero_grad()
    if dist.get_rank() == 0 and step % 4 == 3:
        torch.save(step + 1, "last.pt")
        Path("last.tmp").write_text(str(step + 1))
        os.replace("last.tmp", "last.json")
