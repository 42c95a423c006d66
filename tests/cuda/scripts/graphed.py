"""Captures its forward and backward passes in a CUDA graph after some eager steps, and ends with that graph alive.

`captured-RANK` says how many kernels, copies and events the graph has got.
"""

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from tests.cuda.stub import control
from tests.transparent.scripts.marks import mark

parser = argparse.ArgumentParser()
parser.add_argument("layout", choices=["own-weights", "replicas", "ddp", "fsdp"])
parser.add_argument("--rows", type=int, default=8)
parser.add_argument("--capture-s", type=float, default=0, help="how long rank 0 takes to capture")
options = parser.parse_args()
CAPTURE_STEP = 12 if options.layout == "ddp" else 6  # DDP synchronizes in its first steps

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
rank = dist.get_rank()
stream = torch.cuda.Stream()
if options.layout == "ddp":  # its reducer stays on the stream of its construction
    torch.cuda.set_stream(stream)
torch.manual_seed(0)
model = nn.Sequential(nn.Embedding(options.rows, 16), nn.Dropout(), nn.Linear(16, 4)).cuda()
if options.layout == "ddp":
    model = nn.parallel.DistributedDataParallel(model)
elif options.layout == "fsdp":
    from torch.distributed.fsdp import fully_shard

    fully_shard(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
torch.manual_seed(1 + rank)
tokens = torch.zeros(4, dtype=torch.int64, device="cuda")
total = torch.zeros((), device="cuda")  # replays change it, but not its version counter


def backward():
    loss = model(tokens).square().mean()
    loss.backward()
    total.add_(loss.detach())
    return loss.detach()


for step in range(CAPTURE_STEP + 10):
    tokens.copy_(torch.randint(8, (4,)))
    if step == CAPTURE_STEP:
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, stream=stream), control.count() as counters:
            for parameter in model.parameters():
                parameter.grad.mul_(0.5)  # the script's first use of a gradient after an update
            mark("capturing")
            time.sleep(0 if rank else options.capture_s)
            loss = backward()
        Path(f"captured-{rank}").write_text(str(counters.captured))
    if step < CAPTURE_STEP:
        optimizer.zero_grad()
        loss = backward()
    else:
        graph.replay()
        mark("replayed")
    if options.layout == "replicas":
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad, dist.ReduceOp.AVG)
    dist.all_reduce(loss)
    optimizer.step()
Path(f"total-{rank}").write_text(str(total.item()))
