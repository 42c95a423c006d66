"""Train with clipping and dropout. Usage: nan_gradients.py ddp|fsdp [OPTION...]

While the file $BAD_BATCH exists, rank 1 has a NaN loss in step 8.

shard: only rank 1's shard gets that NaN, after the clipping, and the file is deleted.
scaler, fused: use a loss scaler, whose step 8 always overflows; use a fused optimizer.
hash: keep an object that no snapshot can hold.
thread: step an optimizer in another thread, which ends protection for good.
long: train for long enough to be drilled several times.
"""

import hashlib
import os
import sys
import threading
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

STEPS = 40 if "long" in sys.argv else 16
BAD_STEP = 8
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def main(options):
    if DEVICE == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 4)).to(DEVICE)
    model = fully_shard(model) if "fsdp" in options else nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), fused="fused" in options)
    scaler = torch.amp.GradScaler(DEVICE, enabled="scaler" in options)
    digest = hashlib.sha256() if "hash" in options else None
    torch.manual_seed(1 + rank)
    for step in range(STEPS):
        is_bad = (rank, step) == (1, BAD_STEP) and (
            scaler.is_enabled() or os.path.exists(os.environ["BAD_BATCH"])
        )
        loss = model(torch.randn(4, 8, device=DEVICE)).square().mean()
        if is_bad and "shard" not in options:
            loss = loss * torch.nan
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        if is_bad and "shard" in options:
            model[0].bias.grad.to_local()[0] = torch.nan
            os.remove(os.environ["BAD_BATCH"])
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        with Path(f"losses-{rank}.txt").open("a") as file:
            file.write(f"{step} {loss.item()}\n")
        if digest is not None:
            digest.update(bytes(step))
        if "thread" in options and step == 4:
            thread = threading.Thread(target=optimizer.step)
            thread.start()
            thread.join()
    dist.destroy_process_group()


main(sys.argv[1:])
