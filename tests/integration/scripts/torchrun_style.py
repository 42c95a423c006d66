"""A training script written for torchrun. Usage: torchrun_style.py FOLDER OPTION...

early, late: keep the rank variables, read before or after init().
signals: save and exit on SIGTERM, SIGUSR1 or SIGUSR2, with handlers installed before init().
The script trains until FOLDER/finish exists.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import keepstep

NAMES = ("LOCAL_RANK", "RANK", "GROUP_RANK", "ROLE_RANK", "CUDA_VISIBLE_DEVICES")
folder, options = Path(sys.argv[1]), sys.argv[2:]
assert "RANK" in os.environ
seen = [os.getenv(name) for name in NAMES] if "early" in options else None
received = []
if "signals" in options:
    for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda number, _: received.append(number))

run = keepstep.init(symmetric=True)
if "late" in options:
    seen = [os.environ.get(name) for name in NAMES]
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run.protect(model=model, optimizer=optimizer)

for step in run.steps(until=1_000_000):
    with step.aside():
        stop = torch.tensor(len(received) + (folder / "finish").exists())
        dist.all_reduce(stop)
        if stop and run.live:
            time.sleep(0.5)  # a checkpoint takes time, and ends with a collective
            dist.barrier()
            saved = {"step": step.number, "seen": seen, "signals": received}
            (folder / f"saved-{run.rank}").write_text(json.dumps(saved))
            dist.barrier()
            sys.exit(0)
    with step:
        time.sleep(0.02)
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    if run.live and step.number > 3:
        (folder / f"trains-{os.environ['KEEPSTEP_WORKER']}").touch()
