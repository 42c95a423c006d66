"""An unmodified script that hangs as its arguments say: `ddp|fsdp cpu|cuda STEPS HANGS`.

HANGS is a JSON object with the fields of a `Hang` by step. None happens while a file `cured-STEP` exists.
"""

import ctypes
import hashlib
import json
import os
import signal
import sys
import threading
import time
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.distributed_c10d import _set_pg_timeout
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, Dataset

PARALLEL, DEVICE, STEPS, HANGS = sys.argv[1], sys.argv[2], int(sys.argv[3]), json.loads(sys.argv[4])
TIMEOUT = timedelta(seconds=8)
WIDTH, BATCH = 16, 4


def say(*words):
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


def exists(name):
    return os.access(name, os.F_OK)


def is_first(event, step):
    """Return True for one process of the job."""
    if exists(f"{event}-{step}"):
        return False
    open(f"{event}-{step}", "w").close()
    return True


def hang_forever(kind):
    while True:
        if kind == "sleep":
            threading.Event().wait()
        elif kind == "GIL":
            ctypes.PyDLL(None).sleep(3600)


def reach(place, step):
    hang = HANGS.get(str(step))
    if hang is None or hang["place"] != place or exists(f"cured-{step}"):
        return
    victim = {"in the replacement": hang["rank"], "in a survivor": 1 - hang["rank"]}.get(hang["pattern"])
    if rank == victim and is_first("killed", step):
        os.kill(os.getpid(), signal.SIGKILL)
    if rank == hang["rank"] and (hang["pattern"] == "recurs" or is_first("hung", step)):
        hang_forever(hang["kind"])


class Samples(Dataset):
    def __len__(self):
        return STEPS * BATCH

    def __getitem__(self, index):
        if index % BATCH == 0:
            reach("loader", index // BATCH)
        return torch.randn(WIDTH, generator=torch.Generator().manual_seed(2 * index + rank))


@torch.no_grad()
def validate(step):
    score = model(torch.randn(BATCH, WIDTH).to(DEVICE)).square().mean()
    reach("validation", step)
    dist.all_reduce(score)
    return score.item()


if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.1), nn.Linear(WIDTH, WIDTH)).to(DEVICE)
if PARALLEL == "fsdp":
    model = fully_shard(model, reshard_after_forward=True)
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
torch.manual_seed(1 + rank)
total = 0.0
for step, samples in enumerate(DataLoader(Samples(), BATCH, num_workers=1)):
    if step == 3:
        _set_pg_timeout(TIMEOUT)  # not earlier: the ranks start at different times
    time.sleep(0.1)
    if step and step % 5 == 0:
        total += validate(step)
    reach("forward", step)
    model(samples.to(DEVICE)).square().mean().backward()
    reach("update", step)
    optimizer.step()
    optimizer.zero_grad()
values = [(one.to_local() if isinstance(one, DTensor) else one).tolist() for one in model.parameters()]
say("digest", rank, hashlib.sha256(repr((values, total)).encode()).hexdigest())
dist.destroy_process_group()
