"""A model-aware script whose iterations change files, partly under a flag that no recovery rewinds."""

import os
import subprocess
import sys
from pathlib import Path

import torch

import keepstep

os.chdir(sys.argv[1])
run = keepstep.init(backend="gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
run.protect(model=model, optimizer=optimizer)


def append(name, number):
    with open(f"{name}-{run.rank}", "a") as file:
        print(number, file=file)


logged = set()
for step in run.steps(until=8):
    with step.aside():
        append("aside", step.number)
        if step.number not in logged:
            logged.add(step.number)
            append("guarded", step.number)
        counter = Path(f"counter-{run.rank}")
        counter.write_text(str(int(counter.read_text() if step.number else 0) + 1))
    with step:
        subprocess.run(f"echo {step.number} >> program-{run.rank}", shell=True, check=True)
        model(torch.ones(2, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    append("below", step.number)
