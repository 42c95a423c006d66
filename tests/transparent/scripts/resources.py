"""Trains with the collector disabled, and reports what has piled up: `resources.py ddp|fsdp STEPS WIDTH`."""

import collections
import gc
import json
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from keepstep.transparent.collectives.connections import link
from keepstep.worker.process.forked_children import never_free

LAYOUT, STEPS, WIDTH = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
EARLY_STEPS = 20


def garbage():
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    kinds = collections.Counter(getattr(found, "__qualname__", type(found).__name__) for found in gc.garbage)
    gc.garbage.clear()
    return dict(kinds.most_common(30))


def keep_group(group):
    os.write(2, b"kept a group\n")
    never_free(group)


link.never_free = keep_group
dist.init_process_group("gloo")
with open(f"pid-{dist.get_rank()}", "w") as file:
    file.write(str(os.getpid()))
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH))
model = DistributedDataParallel(model) if LAYOUT == "ddp" else fully_shard(model)
optimizer = torch.optim.Adam(model.parameters())
for step in range(STEPS):
    if step == EARLY_STEPS:
        gc.collect()
        gc.disable()
    optimizer.zero_grad()
    loss = model(torch.randn(4, WIDTH)).square().mean()
    loss.backward()
    optimizer.step()
    dist.all_reduce(loss.detach())
    if step % 10 == 0:
        dist.broadcast_object_list([step])
        dist.barrier()
with open(f"garbage-{dist.get_rank()}.json", "w") as file:
    json.dump(garbage(), file)
dist.destroy_process_group()
