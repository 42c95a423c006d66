"""FSDP2 with a divide factor of its own, as in torchtitan. Each reduce-scatter is then a PREMUL_SUM."""

import os

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from tests.transparent.scripts.marks import mark

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
torch.manual_seed(0)
model = fully_shard(torch.nn.Linear(2, 2, device="cuda"))
model.set_gradient_divide_factor(8.0)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
for step in range(26):
    model(torch.full((1, 2), float(step + dist.get_rank()), device="cuda")).sum().backward()
    # A warm-up runs the first step alone.
    assert step == 0 or model.bias.grad.to_local().item() == 2 / 8
    mark("reduced")
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
