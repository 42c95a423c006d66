"""An unmodified script whose gradients differ by 0.1% in any two runs. Usage: noisy_backward.py [CASE...]

hidden: libc's generator, which no snapshot holds, picks the batches.
unseeded: the weights, the data and the dropout have no seed.
cuda: it uses FSDP2 on GPUs, instead of DDP on CPUs.
"""

import ctypes
import os
import sys

import torch
import torch.distributed as dist
from torch import nn

DEVICE = "cuda" if "cuda" in sys.argv else "cpu"
STEPS = 22


def add_noise(gradient):
    return gradient * (1 + 0.001 * int.from_bytes(os.urandom(4)) / 2**32)


if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
if "unseeded" in sys.argv:
    torch.seed()
else:
    torch.manual_seed(dist.get_rank())
data = torch.randn(STEPS, 4, 8) * torch.arange(1, STEPS + 1).view(-1, 1, 1)
model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1), nn.Linear(8, 8)).to(DEVICE)
if DEVICE == "cuda":
    from torch.distributed.fsdp import fully_shard

    fully_shard(model)
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
for step in range(STEPS):
    index = ctypes.CDLL(None).lrand48() % STEPS if "hidden" in sys.argv else step
    output = model(data[index].to(DEVICE))
    output.register_hook(add_noise)
    output.square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
