"""DDP with only imports before torch: `imports_first.py [cuda]`. It logs a setting that torch reads on import."""

import os
import sys

import numpy as np
import torch
import torch._dynamo
import torch.distributed as dist
from torch import nn

DEVICE = (*sys.argv[1:], "cpu")[0]

if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
generator = np.random.default_rng(rank)
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8).to(DEVICE))
optimizer = torch.optim.AdamW(model.parameters())
for step in range(30):
    loss = model(torch.randn(4, 8).to(DEVICE) * generator.random()).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    with open(f"rank-{rank}.log", "a") as log:
        print(step, loss.item(), torch._dynamo.config.verbose, file=log)
dist.destroy_process_group()
