"""A script that a drill must not pass. Usage: drill_results.py noise|tally|unseeded|crash

noise: the loss depends on libc's generator, which each process seeds in its own way, as on a kernel that is not deterministic.
tally: a counter does, which never reaches a tensor.
unseeded: rank 1 trains on a large tensor that no other process can build.
crash: rank 1's setup crashes in a drill, as a native library might in any later process.
"""

import ctypes
import os
import signal
import sys

import torch
import torch.distributed as dist
from marks import mark

CASE, STEPS = sys.argv[1], 40


def draw():
    return ctypes.CDLL(None).rand() % 1000


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
ctypes.CDLL(None).srand(os.getpid())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data, tally = torch.randn(STEPS, 8, 16), 0
if CASE == "unseeded" and rank == 1:
    data = torch.randn(10_000, 8, 16, generator=torch.Generator().manual_seed(os.getpid()))
if CASE == "crash" and rank == 1 and "keepstep.transparent.drill.runner" in sys.modules:
    os.kill(os.getpid(), signal.SIGSEGV)
for step in range(STEPS):
    loss = model(data[step]).square().mean() * (1 + draw() / 1000 if CASE == "noise" else 1)
    tally += draw() if CASE == "tally" else 0
    loss.backward()
    mark("backward")
    optimizer.step()
    optimizer.zero_grad()
    print(loss.item())
print(tally)
