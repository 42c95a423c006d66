"""Trains with at most LIMIT_BYTES of GPU memory, and logs its peak after each step: `peak_memory.py LAYOUT`.

It has hardly any activations, whose freed memory would hide what is allocated around an update.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from tests.transparent.scripts.marks import mark

STEPS = 9
layout = sys.argv[1]
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.backends.cudnn.deterministic = True
if limit_bytes := int(os.environ.get("LIMIT_BYTES", 0)):
    torch.cuda.set_per_process_memory_fraction(limit_bytes / torch.cuda.mem_get_info()[1])
dist.init_process_group("nccl")
rank = dist.get_rank()

torch.manual_seed(0)
if layout == "fsdp":
    model = nn.Sequential(*(nn.Linear(512, 512) for _ in range(64))).cuda()
    for module in (*model, model):
        fully_shard(module)
    optimizer = torch.optim.AdamW(model.parameters())
    shape = (2, 512)
    queues = []
else:  # each rank has its own weights, which are not contiguous, and large tensors that change in each step
    model = nn.Sequential(*(nn.Conv2d(160, 160, 3, padding=1) for _ in range(40)))
    model.to("cuda", memory_format=torch.channels_last)
    optimizer = torch.optim.Adafactor(model.parameters())
    shape = (1, 160, 2, 2)
    queues = [torch.zeros(3 << 20, device="cuda") for _ in range(3)]

torch.manual_seed(1 + rank)
for step in range(STEPS):
    loss = model(torch.randn(shape, device="cuda")).square().mean()
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.001)
    mark("clipped")
    optimizer.step()
    optimizer.zero_grad()
    for queue in queues:
        queue[step] = loss.detach() + queue.sum()
    with open(f"peaks-{rank}", "a") as file:
        print(torch.cuda.max_memory_allocated(), torch.cuda.max_memory_reserved(), file=file)
with open(f"queues-{rank}", "w") as file:
    print([queue.sum().item() for queue in queues], file=file)
dist.destroy_process_group()
