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
parser.add_argument("--cpu", action="store_true", help="use gloo instead")
parser.add_argument("--frozen", type=int, default=0, help="elements of a constant parameter")
args = parser.parse_args()

device = "cpu" if args.cpu else "cuda"
if not args.cpu:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("gloo" if args.cpu else "nccl")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 16), nn.Linear(16, 8))
if args.frozen:
    model.frozen = nn.Parameter(torch.randn(args.frozen), requires_grad=False)
fully_shard(model.to(device))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
torch.manual_seed(dist.get_rank())
for step in range(args.steps):
    while args.permit and step >= int(args.permit.read_text()):
        time.sleep(0.05)
    model(torch.randn(4, 8, device=device)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
