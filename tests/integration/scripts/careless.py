"""An unmodified training script that keeps, prints and raises its secret. Rank 1 fails while the file "fail" exists."""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
rank = dist.get_rank()
secret = os.environ["SERVICE_PASSWORD"]
torch.manual_seed(0)
model = DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
if rank == 0:
    Path("run/results").mkdir(exist_ok=True)
    Path("run/results/notes.txt").write_text("for everybody")
for step in range(100_000):
    time.sleep(0.1)
    if rank == 1:
        print(f"step {step} with {secret}", flush=True)
        if os.path.exists("fail"):
            raise RuntimeError(f"the service has rejected {secret}")
    optimizer.zero_grad()
    model(torch.ones(2, 4)).square().mean().backward()
    optimizer.step()
