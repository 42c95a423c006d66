"""A two-rank job in which rank 1 waits or leaves the loop early. The argument selects the scenario."""

import ctypes
import sys
import time

import torch
from torch.utils.data import DataLoader

import keepstep

scenario = sys.argv[1]
run = keepstep.init()
torch.manual_seed(0)
model: torch.nn.Module = torch.nn.Linear(4, 4)
if scenario != "no-collectives":
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)

if scenario == "epochs":
    steps = run.steps(DataLoader(range(4 - run.rank)), epochs=2)
else:
    steps = run.steps(until=6 if run.rank == 1 and scenario in ("until", "no-collectives") else 10)

for step in steps:
    if run.rank == 1 and step.number == 6 and scenario.startswith("break"):
        break
    with step:
        if run.rank == 1 and step.number == 6 and scenario == "gil":
            ctypes.PyDLL(None).sleep(60)  # holds the GIL and returns early on any signal
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if run.rank == 1 and scenario == "slow":
            time.sleep(17 if step.number == 9 else 0.1)

if scenario == "break-finish":
    run.finish(lambda: None)
