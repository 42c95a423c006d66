"""A model-aware script that trains slowly until it is stopped."""

import time

import torch

import keepstep

run = keepstep.init()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run.protect(model=model, optimizer=optimizer)
for step in run.steps([torch.ones(4)], epochs=10**6):
    with step as batch:
        time.sleep(0.1)
        loss = model(batch).square().mean()
        loss.backward()
        run.report(loss=loss.item())
        optimizer.step()
        optimizer.zero_grad()
