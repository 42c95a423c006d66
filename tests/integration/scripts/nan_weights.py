"""Train for 20 steps, with a NaN in rank 1's loss in one of them: `nan_weights.py MODE ddp|fsdp STEP [paced]`.

The model's masks hold NaN and infinity on purpose. With `overflow` as STEP, a gradient scaler skips the NaN.
"""

import importlib
import os
import sys
import time

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

STEPS = 20
MODE, LAYOUT = sys.argv[1:3]
DEVICE, BACKEND = ("cuda", "nccl") if torch.cuda.is_available() else ("cpu", "gloo")


def main():
    if MODE == "transparent":
        if DEVICE == "cuda":
            torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        dist.init_process_group(BACKEND)
    else:
        run = importlib.import_module("keepstep").init(BACKEND)
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8)
    model.register_buffer("mask", torch.tensor([torch.nan, -torch.inf]))
    model.frozen = torch.nn.Parameter(model.mask.clone(), requires_grad=False)
    model.to(DEVICE)
    model = fully_shard(model) if LAYOUT == "fsdp" else torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    scaler = torch.amp.GradScaler(DEVICE, enabled=sys.argv[3] == "overflow")

    def train_step(step):
        loss = model(torch.randn(4, 8, device=DEVICE)).square().mean()
        if dist.get_rank() == 1 and step == (5 if scaler.is_enabled() else int(sys.argv[3])):
            loss = loss * torch.nan
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        time.sleep(0.15 if "paced" in sys.argv else 0)

    if MODE == "transparent":
        for step in range(STEPS):
            train_step(step)
    else:
        run.protect(model=model, optimizer=optimizer, scaler=scaler)
        for block in run.steps(until=STEPS):
            with block:
                train_step(block.index)


main()
