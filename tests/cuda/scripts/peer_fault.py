"""`peer_fault.py MODE PARALLEL`: with the stub's faults of peers, the last rank is killed during a transfer."""

import os
import sys
import time

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from tests.cuda.stub import control, peer_faults

STEPS = 16
KILL_STEP = 8
PAUSE_S = 0.5  # in each later step, so that the job outlasts the polls of NVML

mode, parallel = sys.argv[1:]
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
if mode == "model-aware":
    import keepstep

    run = keepstep.init(backend="auto")
else:
    dist.init_process_group("nccl")
torch.manual_seed(0)
model = torch.nn.Linear(16, 16, device="cuda")
model = torch.nn.parallel.DistributedDataParallel(model) if parallel == "ddp" else fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters())


def train(step):
    if peer_faults.SWITCH in os.environ:
        if step == KILL_STEP and int(os.environ["KEEPSTEP_WORKER"]) == dist.get_world_size() - 1:
            control.kill_in_next_transfer()
        time.sleep(PAUSE_S if step > KILL_STEP else 0)
    loss = model(torch.full((4, 16), float(step + dist.get_rank()), device="cuda")).square().mean()
    loss.backward()
    if mode == "model-aware":
        run.report(loss=loss.item())
    optimizer.step()
    optimizer.zero_grad()


if mode == "model-aware":
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=STEPS):
        with step:
            train(step.number)
else:
    for step in range(STEPS):
        train(step)
dist.destroy_process_group()
