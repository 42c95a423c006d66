"""A script written for Keepstep 0.2.0 that uses its whole training API. It pauses at step 12 to be queried."""

import time
from pathlib import Path

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import keepstep

run = keepstep.init(None, symmetric=False, on_rank_change=None)
torch.manual_seed(0)
data = torch.randn(64, 4)
loader = DataLoader(data, batch_size=4, sampler=DistributedSampler(data))
model = DistributedDataParallel(torch.nn.Linear(4, 4).to(run.device))
optimizer = torch.optim.AdamW(model.parameters())
seen = {"samples": 0}
run.protect(model=model, optimizer=optimizer, per_rank={"seen": seen})
run.on_promote(lambda rank: print(f"promoted to rank {rank} of {run.world_size}"))

for step in run.steps(loader, epochs=2, until=14):
    with step.aside():
        if step.number == 12 and run.rank == 0 and run.live:
            Path("paused").touch()
            while Path("paused").exists():
                time.sleep(0.05)
    with step as batch:
        loss = model(batch).square().mean()
        loss.backward()
        seen["samples"] += len(batch)
        run.report(loss=loss.item(), samples=seen["samples"], index=step.index, micro=step.micro)
        optimizer.step()
        optimizer.zero_grad()
run.finish(lambda: print("finished, protected:", run.is_protected))
