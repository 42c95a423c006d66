"""Trains on the GPU that --select gives. With --permit, it pauses before the step number in that file."""

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from tests.cuda.stub import control

parser = argparse.ArgumentParser()
parser.add_argument("--select", default="local", help="an expression for the device index")
parser.add_argument("--show", help="an expression for CUDA_VISIBLE_DEVICES")
parser.add_argument("--sharded", action="store_true")
parser.add_argument("--permit", type=Path)
args = parser.parse_args()

rank = int(os.environ["RANK"])
local = int(os.environ["LOCAL_RANK"])
if args.show:
    os.environ["CUDA_VISIBLE_DEVICES"] = eval(args.show)
torch.cuda.set_device(eval(args.select))
dist.init_process_group("nccl")
torch.manual_seed(0)
wrap = fully_shard if args.sharded else torch.nn.parallel.DistributedDataParallel
model = wrap(torch.nn.Linear(8, 8).cuda())
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(rank)
for step in range(50):
    print(f"rank {rank} uses {control.gpus_with_context()}", flush=True)
    while args.permit and step >= int(args.permit.read_text()):
        time.sleep(0.05)
    model(torch.randn(4, 8, device="cuda")).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
