"""A model-aware script with replicated and per-rank state, for a stored checkpoint."""

import hashlib

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import keepstep

run = keepstep.init()
torch.manual_seed(0)
data = torch.rand(320, 4)
loader = DataLoader(data, batch_size=2, sampler=DistributedSampler(data))
model = nn.parallel.DistributedDataParallel(
    nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Linear(6, 4))
)
# The fused kernel avoids the square root of MKL, which rounds differently between processors.
optimizer = torch.optim.AdamW(model.parameters(), 0.01, fused=True)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 16, 0.5)
seen = {"total": 0.0}
torch.manual_seed(run.rank)
run.protect(model=model, optimizer=optimizer, scheduler=scheduler, per_rank={"seen": seen})

for step in run.steps(loader, epochs=2, until=90):
    with step as batch:
        loss = (model(batch) - torch.rand(2, 4)).square().mean()
        loss.backward()
        seen["total"] += loss.item()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    if run.live:
        state = b"".join(one.numpy().tobytes() for one in model.state_dict().values())
        with open(f"steps{run.rank}.txt", "a") as log:
            print(step.number, seen["total"], hashlib.sha256(state).hexdigest()[:16], file=log)
