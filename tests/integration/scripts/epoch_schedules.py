"""Trains three epochs under two schedules that are sized by len(loader): `epoch_schedules.py LAST_STEP`."""

import sys

import torch
from torch.utils.data import DataLoader, DistributedSampler

import keepstep

run = keepstep.init(backend="gloo")
torch.manual_seed(0)
data = torch.randn(80, 4)
loader = DataLoader(data, batch_size=4, sampler=DistributedSampler(data))
total = 3 * len(loader)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
first, second = (torch.optim.SGD([parameter], lr=0.1) for parameter in model.parameters())
cycle = torch.optim.lr_scheduler.OneCycleLR(first, 0.1, total_steps=total)
linear = torch.optim.lr_scheduler.LambdaLR(second, lambda step: 1 - step / total)
run.protect(model=model, first=first, second=second, cycle=cycle, linear=linear)
for step in run.steps(loader, epochs=3, until=int(sys.argv[1])):
    with step as batch:
        model(batch).square().mean().backward()
        for stepped in (first, second, cycle, linear):
            stepped.step()
        model.zero_grad()
print(f"positions {cycle.last_epoch} {linear.last_epoch} of {total}, linear rate {linear.get_last_lr()[0]}")
