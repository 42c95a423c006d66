"""Rotates checkpoints in the usual ways and appends to logs, with a place to be killed after each operation.

--gc-freeze: call gc.freeze() after the setup.
--memmap: also count the steps in a writable memory map.
--raises: fail if the code after a save runs twice.
"""

import contextlib
import ctypes
import gc
import glob
import json
import logging
import os
import shutil
import sys
import tempfile
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from marks import mark
from safetensors.torch import load_file, save_file
from torch import nn

STEPS = 44


def save_latest(step):
    if os.path.exists("last.pt"):
        os.replace("last.pt", "previous.pt")
    mark("renamed")
    with tempfile.NamedTemporaryFile(dir=".", delete=False) as file:
        torch.save({"step": step, "model": model.state_dict()}, file)
    os.replace(file.name, "last.pt")
    kept.append(f"step-{step}.pt")
    torch.save(step, kept[-1])
    if len(kept) > 2:
        os.remove(kept.pop(0))
    mark("removed")


def save_sharded(step):
    """Every rank writes into a directory, which rank 0 then publishes."""
    if rank == 0:
        os.mkdir("out/staged")
    dist.barrier()
    save_file({"step": torch.tensor([step, rank])}, f"out/staged/shard-{rank}.safetensors")
    dist.barrier()
    if rank == 0:
        os.rename("out/staged", f"out/checkpoint-{step}")
        for old in sorted(glob.glob("out/checkpoint-*"), key=os.path.getmtime)[:-2]:
            logging.info("removing %s", load_file(f"{old}/shard-0.safetensors"))
            shutil.rmtree(old)
        with contextlib.suppress(FileNotFoundError):
            os.unlink("out/latest")
        os.symlink(f"checkpoint-{step}", "out/latest")
        history = json.loads(Path("history.json").read_text())
        Path("history.json").write_text(json.dumps([*history, step]))
    dist.barrier()
    mark("published")


dist.init_process_group("gloo")
rank = dist.get_rank()
logging.basicConfig(filename=f"rank{rank}.log", level="INFO", format="%(message)s")
held = open(f"held{rank}.txt", "a", buffering=1)  # noqa: SIM115
if rank == 0:
    os.makedirs("out", exist_ok=True)
    Path("history.json").write_text("[]")
counts = np.memmap(f"counts{rank}", np.int64, "w+", shape=4) if "--memmap" in sys.argv else np.zeros(4)
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8))
optimizer = torch.optim.Adam(model.parameters(), 0.01)
torch.manual_seed(1 + rank)
kept = []
if "--gc-freeze" in sys.argv:
    gc.freeze()
for step in range(STEPS):
    loss = model(torch.randn(4, 8)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    counts[0] += 1
    logging.info("step %d", step)
    print(step, file=held)
    with open(f"losses{rank}.csv", "a") as table:
        print(step, loss.item(), file=table)
    if step % 2 == 0:
        if rank == 0:
            save_latest(step)
        save_sharded(step)
        if rank == 0 and step > 0:
            logging.info("previous: %d", torch.load("previous.pt")["step"])
    if "--raises" in sys.argv and rank == 0:
        ctypes.CDLL(None).system(b"echo %d >> steps" % step)  # native code, whose writes no log has
        assert len(Path("steps").read_text().split()) == step + 1, "a step was counted twice"
    mark("end")
dist.destroy_process_group()
