"""Does something that ends protection, and reports what a late step costs in `costs-RANK.json`."""

import argparse
import collections
import contextlib
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.distributed import _symmetric_memory
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

parser = argparse.ArgumentParser()
parser.add_argument("reason", choices=["symmetric-memory", "graph", "bug"])
parser.add_argument("--broken", help="for a bug, the function of Keepstep that raises on rank 1")
parser.add_argument("--device", default="cpu")
parser.add_argument("--sharded", action="store_true")
parser.add_argument("--then", choices=["hang", "exit", "more-steps"], help="what rank 0 does later")
parser.add_argument("--step", type=int, default=5, help="in which protection ends")
options = parser.parse_args()
MEASURED_STEP = 10

if options.device == "cuda":
    from tests.cuda.stub import control

    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if options.device == "cuda" else "gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = nn.Sequential(*(nn.Linear(256, 256) for _ in range(4))).to(options.device)
model = fully_shard(model) if options.sharded else nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), foreach=True)
torch.manual_seed(rank)
batches = iter(DataLoader(torch.randn(64, 256), batch_size=4, shuffle=True, num_workers=1))


def end_protection():
    if options.reason == "graph":
        with torch.cuda.graph(torch.cuda.CUDAGraph()):
            dist.all_reduce(torch.ones(1, device="cuda"))
    elif options.reason == "bug":
        if rank == 1 and "KEEPSTEP_RUN_DIR" in os.environ:
            mock.patch(options.broken, side_effect=LookupError("a bug")).start()
    elif rank == 1:
        with contextlib.suppress(RuntimeError):  # a CPU has none
            _symmetric_memory.empty(1, device="cpu")


def train(open_file):
    loss = model(next(batches).to(options.device)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    loss.detach().mul_(2)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
    with open_file(f"steps-{rank}.txt", "a") as file:
        file.write("step\n")


def measure():
    calls = collections.Counter()

    def count(frame, event, argument):
        if event == "call":
            calls[frame.f_globals.get("__name__")] += 1

    with control.count() if options.device == "cuda" else contextlib.nullcontext() as counters:
        sys.setprofile(count)
        train(open)
        sys.setprofile(None)
    costs = {
        "calls": calls,
        "group": type(dist.group.WORLD).__name__,
        "variables": {
            name: value for name, value in os.environ.items() if name.startswith(("NCCL", "TORCH_NCCL"))
        },
    }
    if counters is not None:
        costs["gpu"] = vars(counters)
        costs["allocated_bytes"] = torch.cuda.memory_allocated()
        costs["pinned_bytes"] = control.totals()["pinned_bytes"]
    with open(f"costs-{rank}.json", "w") as file:
        json.dump(costs, file)


earlier_open = None
for step in range(14):
    mark("before the step")
    if step == options.step:
        earlier_open = open
        end_protection()
    if step == 12 and rank == 0 and options.then == "hang":
        time.sleep(3600)
    if step == 12 and rank == 0 and options.then == "exit":
        sys.exit()
    if step in (MEASURED_STEP - 1, MEASURED_STEP):  # a new call site makes the first one unusual
        measure()
    else:
        train(earlier_open or open)
if rank == 0 and options.then == "more-steps":
    optimizer.step()
    time.sleep(12)  # longer than the test's hang timeout
dist.destroy_process_group()
