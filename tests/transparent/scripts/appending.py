"""Appends a line to a log in every step, so code that runs twice shows in its output.

--sharded: shard the model fully, so that no rank has a replica.
--burst LINES: append that many more lines in step 3, one by one.
--doomed RANK: the first target of that rank's migration dies in its warm-up, and the second right after the switch.
"""

import argparse
import contextlib
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard


def die_once(place):
    if args.doomed == rank and int(os.environ.get("KEEPSTEP_WORKER", "0")) >= dist.get_world_size():
        with contextlib.suppress(FileExistsError):
            # The sandbox lets writes to the segment's directory through.
            Path(os.environ["KEEPSTEP_PAGE"]).with_name(f"died-{place}").touch(exist_ok=False)
            os.kill(os.getpid(), signal.SIGKILL)


parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--sharded", action="store_true")
parser.add_argument("--burst", type=int, default=0)
parser.add_argument("--doomed", type=int)
args = parser.parse_args()

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 64), nn.Dropout(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 2))
if args.sharded:
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
torch.manual_seed(rank)
die_once("warm-up")
total = 0.0
for step in range(args.steps):
    loss = model(torch.randn(4, 8)).square().mean()
    loss.backward()
    optimizer.step()
    mark("after the update")
    if step:
        die_once("switch")
    schedule.step()
    optimizer.zero_grad()
    total += loss.item()
    with open(f"log{rank}.txt", "a") as log:
        print(step, total, file=log)
        for line in range(args.burst if step == 3 else 0):
            print(line, file=log, flush=True)
dist.destroy_process_group()
