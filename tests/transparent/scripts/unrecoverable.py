"""Scripts that a spare cannot simply take over. Usage: unrecoverable.py ddp|fsdp CASE [workers]

rotating: all ranks list the old saves, and rank 0 removes each between two barriers.
unseen: the same, but another program removes them.
decaying: all ranks take their learning rate from a file, which the last rank replaces after an all-reduce.
native: libc's generator, which has a seed, picks the samples.
random: the operating system picks them.
shrinking: after step 12, the weights are halved through their addresses, which Keepstep cannot see.

With `workers`, a loader worker picks the samples instead of the sampler, and libc gets another seed after step 3.
"""

import ctypes
import os
import random
import subprocess
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from marks import mark
from torch.distributed.fsdp import fully_shard

LAYOUT, CASE = sys.argv[1:3]
STEPS, EPOCH_STEPS, SAMPLES = 20, 6, 1000
LIBC = ctypes.CDLL(None)


def pick(index):
    if CASE == "native":
        return LIBC.lrand48() % SAMPLES
    return random.SystemRandom().randrange(SAMPLES) if CASE == "random" else index


class Sampler:
    def __iter__(self):
        for index in range(STEPS * 4):
            yield pick(index)


class Picking:
    def __len__(self):
        return STEPS * 4

    def __getitem__(self, index):
        return data[pick(index)]


def from_workers():
    for samples in (range(3 * 4), range(3 * 4, STEPS * 4)):
        yield from torch.utils.data.DataLoader(
            Picking(), 4, sampler=samples, num_workers=1, multiprocessing_context="fork"
        )
        LIBC.srand48(7)


def rotate(epoch):
    if rank == 0:
        Path(f"epoch-{epoch}.txt").write_text("saved")
    dist.barrier()
    for old in sorted(name for name in os.listdir() if name.startswith("epoch-"))[:-1]:
        dist.barrier()
        if rank == 0 and CASE == "unseen":
            subprocess.run(["unlink", old], check=True)
        elif rank == 0:
            Path(old).unlink()
        dist.barrier()


def decay():
    rate = float(Path("rate.txt").read_text()) if Path("rate.txt").exists() else 0.02
    optimizer.param_groups[0]["lr"] = rate
    dist.all_reduce(torch.zeros(1))
    if rank == dist.get_world_size() - 1:
        Path("rate.new").write_text(str(rate / 2))
        Path("rate.new").replace("rate.txt")


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
LIBC.srand48(rank)
width = 1024 if CASE == "shrinking" else 16  # small tensors are copied at every step
model = torch.nn.Linear(width, width)
model = fully_shard(model) if LAYOUT == "fsdp" else torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data = torch.randn(SAMPLES, 16) + rank
loader = from_workers() if "workers" in sys.argv else torch.utils.data.DataLoader(data, 4, sampler=Sampler())
for step, batch in enumerate(loader, 1):
    (model(batch.repeat(1, width // 16)) - 1).square().mean().backward()
    mark("backward")
    optimizer.step()
    optimizer.zero_grad()
    if CASE in ("rotating", "unseen") and step % EPOCH_STEPS == 0:
        rotate(step // EPOCH_STEPS)
    if CASE == "decaying" and step % EPOCH_STEPS == 0:
        decay()
    if CASE == "shrinking" and step == 12:
        for weight in model.parameters():
            memory = (ctypes.c_float * weight.numel()).from_address(weight.data_ptr())
            torch.frombuffer(memory, dtype=torch.float32).mul_(0.5)
dist.destroy_process_group()
