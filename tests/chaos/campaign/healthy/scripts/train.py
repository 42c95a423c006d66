"""A script with a setup, epochs and an export: `train.py cpu|cuda ddp|fsdp protected|unprotected`.

The campaign controls it with files in the folder TEST_CAMPAIGN. None of them changes the weights.
"""

import datetime
import hashlib
import os
import subprocess
import sys
import time

import torch
import torch.distributed as dist

from tests.cuda.campaign.scripts import workload
from tests.cuda.campaign.scripts.workload import FOLDER
from tests.cuda.stub import control

PAUSE_S = 0.5
KERNEL_S = 0.25
START_LIMIT_S = 600


def transfer():
    """Run a program that reads for as long as the campaign writes."""
    source = FOLDER / f"transfer-{rank}"
    if source.exists():
        subprocess.run(["cat", source], stdout=subprocess.DEVNULL, check=False)


def begin(phase):
    """Wait until the phase's disturbance has begun."""
    (FOLDER / f"reached-{phase}-{rank}").touch()
    for _ in range(START_LIMIT_S):
        transfer()
        if (FOLDER / f"begin-{phase}").exists():
            print(f"the {phase} begins", flush=True)
            dist.barrier()
            return
        time.sleep(1)
    raise TimeoutError(f"the {phase} was not permitted for {START_LIMIT_S} s")


def extra_work(step):
    transfer()
    if (FOLDER / f"heavy-{rank}").exists():
        time.sleep(PAUSE_S)
    order = FOLDER / f"kernels-{rank}-{step}"
    if order.exists():
        for _ in range(round(float(order.read_text()) / KERNEL_S)):
            control.launch_slow_kernel(KERNEL_S)
        torch.cuda.synchronize()


def train():
    # No snapshot can hold a hash object, so keeping one turns protection off.
    seen = hashlib.sha256() if protection == "unprotected" else None
    for epoch in range(workload.MAX_STEPS):
        for batch in workload.epoch_loader(epoch):
            if seen:
                seen.update(batch["x"].numpy())
            extra_work(model.steps)
            loss = wrapped(batch["x"].to(device), batch["labels"].to(device))["loss"]
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            print(f"step {model.steps}: loss {loss.item():.4f}", flush=True)
            if model.end_step(PAUSE_S):
                return
        workload.validate_and_save(wrapped, device)


device, parallel, protection = sys.argv[1:]
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo", timeout=datetime.timedelta(hours=2))
rank = dist.get_rank()
begin("setup")
torch.manual_seed(0)
model = workload.Model().to(device)
if parallel == "ddp":
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
else:
    wrapped = workload.shard(model, parallel, device)
optimizer = torch.optim.AdamW(model.parameters())
train()
begin("ending")
workload.validate_and_save(wrapped, device)
dist.barrier()
dist.destroy_process_group()
