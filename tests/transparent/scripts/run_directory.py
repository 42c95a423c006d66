"""Works in a directory that is named after the time, as under Hydra, and keeps its run's name in the environment."""

import logging
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
runs = Path(f"runs-{dist.get_rank()}").absolute()
os.environ["RUN_NAME"] = str(time.time_ns())
os.makedirs(runs / os.environ["RUN_NAME"])
os.chdir(runs / os.environ["RUN_NAME"])
logger = logging.getLogger("run")
logger.addHandler(logging.FileHandler("train.log"))
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
with open("losses.txt", "w") as losses:
    for step in range(24):
        loss = model(torch.randn(8, 4)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        print(loss.item(), file=losses)
        logger.warning("step %d", step)
        Path(f"step-{step}.txt").write_text(str(loss.item()))
assert os.listdir(runs) == [os.environ["RUN_NAME"]]
os.rename(os.getcwd(), runs / "finished")
