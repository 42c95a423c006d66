"""A plain loop that validates and saves after each epoch: `own_loop.py parallel=ddp|fsdp|hsdp`."""

import os
import sys

import torch
import torch.distributed as dist
import workload


def train():
    for epoch in range(workload.MAX_STEPS):
        for batch in workload.epoch_loader(epoch):
            wrapped(batch["x"].cuda(), batch["labels"].cuda())["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            if model.end_step():
                return
        workload.validate_and_save(wrapped, "cuda")


parallel = sys.argv[1].removeprefix("parallel=")
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
torch.manual_seed(0)
model = workload.Model().cuda()
wrapped = (
    torch.nn.parallel.DistributedDataParallel(model) if parallel == "ddp" else workload.shard(model, parallel)
)
optimizer = torch.optim.AdamW(model.parameters())
train()
dist.destroy_process_group()
