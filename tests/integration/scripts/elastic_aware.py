"""The training of elastic.py in model-aware mode: `elastic_aware.py FOLDER [REFUSED_WORLD_SIZE]`."""

import sys
from pathlib import Path

import torch.distributed as dist
from elastic import build, is_done, save, train_step

import keepstep

run = keepstep.init()
if str(dist.get_world_size()) in sys.argv[2:]:
    raise ValueError("the batch cannot be divided among these ranks")
model, optimizer = build()
run.protect(model=model, optimizer=optimizer)
first_step = None
for step in run.steps(1_000_000):
    first_step = step.index if first_step is None else first_step
    if is_done(first_step, step.index):
        break
    with step:
        train_step(model, optimizer, step.index)
save(Path(sys.argv[1]), model, optimizer, step.index)
