"""Rank 0 loads the data and sends it to the others: `shared_setup.py MIB STEPS`. A second phase does so again."""

import random
import sys
import zlib

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.nn.parallel import DistributedDataParallel

SIZE, STEPS = int(sys.argv[1]) << 20, int(sys.argv[2])

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
box = [{"width": 8, "corpus": random.Random(0).randbytes(SIZE)} if rank == 0 else None]
dist.broadcast_object_list(box, src=0)
width, corpus = box[0]["width"], box[0]["corpus"]
features = torch.randn(SIZE // 8 // width, width) if rank == 0 else torch.zeros(SIZE // 8 // width, width)
dist.all_reduce(features)
torch.manual_seed(1)
model = DistributedDataParallel(nn.Linear(width, 1))


def train(optimizer, data, steps):
    for step in range(steps):
        optimizer.zero_grad()
        at = 8 * step + 4 * rank
        (model(features[at : at + 4]) - data[-1 - step]).square().mean().backward()
        optimizer.step()
        mark("trained")


train(torch.optim.SGD(model.parameters(), lr=1e-3), corpus, STEPS)
box = [{"corpus": random.Random(1).randbytes(40 << 20)} if rank == 0 else None]
dist.broadcast_object_list(box, src=0)
train(torch.optim.Adam(model.parameters()), box[0]["corpus"], STEPS)
with open(f"checksum-{rank}.txt", "w") as file:
    print(zlib.crc32(corpus), zlib.crc32(box[0]["corpus"]), features.sum().item(), file=file)
dist.destroy_process_group()
