"""FSDP2 on NCCL without Keepstep's API. With --permit, it pauses before the step number in that file."""

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int)
parser.add_argument("--permit", type=Path)
args = parser.parse_args()

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
torch.manual_seed(0)
model = fully_shard(nn.Sequential(nn.Linear(8, 16), nn.Linear(16, 8)).cuda())
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
torch.manual_seed(dist.get_rank())
for step in range(args.steps):
    while args.permit and step >= int(args.permit.read_text()):
        time.sleep(0.05)
    model(torch.randn(4, 8, device="cuda")).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
