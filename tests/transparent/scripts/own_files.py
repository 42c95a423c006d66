"""A script that resumes from its own snapshot, rotates checkpoints, and writes outside its working directory."""

import ctypes
import glob
import logging
import os
import shutil
import subprocess
import sys
import tempfile
import time
from os import replace

import torch
import torch.distributed as dist
from marks import mark
from torch import nn

STEPS = 30

root = os.getcwd()
os.chdir("work")
out, snapshot = f"{root}/out", f"{root}/snapshot.pt"
dist.init_process_group("gloo")
rank = dist.get_rank()
if rank == 0:
    if os.path.exists(out):
        raise SystemExit(f"{out} exists")
    os.makedirs(out)
    shutil.rmtree(f"{root}/samples", ignore_errors=True)
    subprocess.run(f"mkdir {root}/samples && echo started >> {root}/starts.txt", shell=True, check=True)
    if "native" in sys.argv:
        os.close(ctypes.CDLL(None).creat(f"{root}/loss0.txt".encode(), 0o644))
    logging.basicConfig(filename=f"{out}/train-{time.time_ns()}.log", level="INFO", format="%(message)s")
scratch = tempfile.TemporaryDirectory()
torch.manual_seed(rank)
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
first = 0
if os.path.exists(snapshot):
    saved = torch.load(snapshot)
    model.module.load_state_dict(saved["model"])
    first = saved["step"]
assert not glob.glob(f"{out}/checkpoint-*")
log = open(f"{root}/loss{rank}.txt", "w")  # noqa: SIM115
dist.barrier()

for step in range(first, STEPS):
    if rank == 0 and step % 4 == 0:
        os.makedirs(f"{out}/checkpoint-{step:02}", exist_ok=True)
        torch.save(list(model.parameters()), f"{out}/checkpoint-{step:02}/part")
        replace(f"{out}/checkpoint-{step:02}/part", f"{out}/checkpoint-{step:02}/model.pt")
        for old in sorted(glob.glob(f"{out}/checkpoint-*"))[:-2]:
            shutil.rmtree(old)
        with open(snapshot, "wb") as file:
            mark("saving")
            torch.save({"model": model.module.state_dict(), "step": step}, file)
    loss = model(torch.randn(4, 8)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    print(step, loss.item(), file=log)
    logging.info("step %d", step)
    with open(f"{scratch.name}/sample", "w") as file:
        print(loss.item(), file=file)
    if rank == 0:
        shutil.copy(f"{scratch.name}/sample", f"{root}/samples/{step}")
log.close()
dist.destroy_process_group()
