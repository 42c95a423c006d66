"""Sharded master weights, and 68 MB that all ranks derive from them alike: `gathered_weights.py STEPS DIVERGE_AT [cuda]`."""

import os
import sys
import zlib

import torch
import torch.distributed as dist

from tests.transparent.scripts.marks import mark

STEPS, DIVERGE_AT, DEVICE = int(sys.argv[1]), int(sys.argv[2]), (*sys.argv[3:], "cpu")[0]
WIDTH, ROWS = 4096, 4150

if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
torch.manual_seed(rank)
master = torch.randn(WIDTH // ranks).to(DEVICE).requires_grad_()
optimizer = torch.optim.AdamW([master], lr=0.1, foreach=False)
history = torch.zeros(ROWS, WIDTH, device=DEVICE)
for step in range(STEPS):
    gradient = history[:STEPS].sum(0) + torch.randn(WIDTH).to(DEVICE)
    for number, bucket in enumerate(gradient.chunk(8)):
        if number == 7:
            mark("before the last bucket")
        dist.all_reduce(bucket)
    master.grad = gradient.chunk(ranks)[rank].clone()
    mark("reduced")
    optimizer.step()
    weights = torch.empty(WIDTH, device=DEVICE)
    dist.all_gather_into_tensor(weights, master.detach())
    history[step] += weights + rank * (step == DIVERGE_AT)
with open(f"history-{rank}.txt", "w") as file:
    file.write(f"{zlib.crc32(history.cpu().numpy())}\n")
dist.destroy_process_group()
