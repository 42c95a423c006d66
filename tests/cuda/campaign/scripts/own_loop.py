"""A plain training loop: `own_loop.py parallel=ddp|fsdp|hsdp`."""

import os
import sys

import torch
import torch.distributed as dist
import workload
from torch.utils.data import DataLoader, DistributedSampler

parallel = sys.argv[1].removeprefix("parallel=")
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
torch.manual_seed(0)
model = workload.Model().cuda()
wrapped = (
    torch.nn.parallel.DistributedDataParallel(model) if parallel == "ddp" else workload.shard(model, parallel)
)
optimizer = torch.optim.AdamW(model.parameters())
samples = workload.Samples()
for batch in DataLoader(samples, workload.BATCH_SIZE, sampler=DistributedSampler(samples), num_workers=1):
    wrapped(batch["x"].cuda(), batch["labels"].cuda())["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()
    if model.end_step():
        break
dist.destroy_process_group()
