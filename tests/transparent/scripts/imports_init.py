"""A script whose call of the model-aware API cannot be seen without running it."""

import importlib

import torch

run = importlib.import_module("keepstep").init()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until=4):
    with step:
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
