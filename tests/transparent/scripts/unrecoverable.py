"""Scripts that a spare cannot simply take over. Usage: unrecoverable.py ddp|fsdp rotating|native|random|shrinking

rotating: all ranks list the old saves, and rank 0 removes each between two barriers.
native: libc's generator, which has a seed, picks the samples.
random: the operating system picks them.
shrinking: after step 12, the weights are halved through their addresses, which Keepstep cannot see.
"""

import ctypes
import os
import random
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from marks import mark
from torch.distributed.fsdp import fully_shard

LAYOUT, CASE = sys.argv[1:3]
STEPS, EPOCH_STEPS, SAMPLES = 20, 6, 1000
LIBC = ctypes.CDLL(None)


class Sampler:
    def __iter__(self):
        for index in range(STEPS * 4):
            if CASE == "native":
                yield LIBC.lrand48() % SAMPLES
            else:
                yield random.SystemRandom().randrange(SAMPLES) if CASE == "random" else index


def rotate(epoch):
    if rank == 0:
        Path(f"epoch-{epoch}.txt").write_text("saved")
    dist.barrier()
    for old in sorted(name for name in os.listdir() if name.startswith("epoch-"))[:-1]:
        dist.barrier()
        if rank == 0:
            Path(old).unlink()
        dist.barrier()


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
LIBC.srand48(rank)
width = 1024 if CASE == "shrinking" else 16  # small tensors are copied at every step
model = torch.nn.Linear(width, width)
model = fully_shard(model) if LAYOUT == "fsdp" else torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data = torch.randn(SAMPLES, 16) + rank
for step, batch in enumerate(torch.utils.data.DataLoader(data, 4, sampler=Sampler()), 1):
    (model(batch.repeat(1, width // 16)) - 1).square().mean().backward()
    mark("backward")
    optimizer.step()
    optimizer.zero_grad()
    if CASE == "rotating" and step % EPOCH_STEPS == 0:
        rotate(step // EPOCH_STEPS)
    if CASE == "shrinking" and step == 12:
        for weight in model.parameters():
            memory = (ctypes.c_float * weight.numel()).from_address(weight.data_ptr())
            torch.frombuffer(memory, dtype=torch.float32).mul_(0.5)
dist.destroy_process_group()
