"""DDP and other collectives on NCCL, in a script that does not use Keepstep's API."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

from tests.cuda import hardware
from tests.cuda.stub import control
from tests.transparent.scripts.marks import mark

assert torch.cuda.is_available()
torch.cuda.get_device_capability()  # initializes CUDA, which a spare may do only once it knows its rank
device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl", device_id=device)
torch.cuda.set_device(device)
side = dist.new_group(backend="gloo")
rank, size = dist.get_rank(), dist.get_world_size()
assert device.index == (0 if hardware.shares_gpu() else rank)
pair = dist.split_group(split_ranks=[[0, 1], list(range(2, size))])
if hardware.uses_stub():
    control.configure(collective_ms=3, copy_ms=1)  # so that a missing wait reads stale data

torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.Linear(64, 64), nn.Linear(64, 8)).to(device)
model = DistributedDataParallel(net, device_ids=[device], bucket_cap_mb=0.001)
head = DistributedDataParallel(nn.Linear(8, 8).to(device), device_ids=[device])
head.register_comm_hook(None, default_hooks.allreduce_hook)
optimizer = torch.optim.AdamW([*model.parameters(), *head.parameters()], lr=0.01, foreach=False)

# The last rank starts its backward pass when rank 0 has nearly finished. Waiting for a bucket would deadlock.
# So may a kernel's first launch on a real GPU, because loading it can wait for the running all-reduce.
first_late_step = 0 if hardware.uses_stub() else 2


def release_last_rank(gradient):
    if step >= first_late_step:
        dist.send(torch.ones(1), dst=size - 1, group=side)


if rank == 0:
    net[0].weight.register_hook(release_last_rank)

history = []
for step in range(int(sys.argv[1])):
    loss = head(model(torch.randn(6, 8, device=device))).square().mean()
    if rank == size - 1 and step >= first_late_step:
        dist.recv(torch.empty(1), src=0, group=side)
    mark("before backward")
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()

    own = loss.detach().reshape(1)
    dist.all_gather_into_tensor(losses := torch.empty(size, device=device), own)
    dist.reduce_scatter_tensor(part := torch.empty(1, device=device), losses * rank)
    neighbor = torch.empty(1, device=device)
    ring = [
        dist.P2POp(dist.isend, own, (rank + 1) % size),
        dist.P2POp(dist.irecv, neighbor, (rank - 1) % size),
    ]
    for work in dist.batch_isend_irecv(ring):
        work.wait()
    dist.all_reduce(through_gloo := own.clone(), dist.ReduceOp.MAX, group=side)
    dist.all_reduce(forgotten := own.clone(), group=pair, async_op=True)
    torch.cuda.synchronize()
    total = forgotten.item()
    dist.all_gather_object(steps := [None] * size, step)
    dist.barrier()
    mark("communicated")
    history.append((torch.cat([losses, part, neighbor, through_gloo]).tolist(), total, steps))

with open(f"history-{rank}.txt", "w") as file:
    file.write(f"{history}\n{dist.get_backend()} {dist.get_backend(side)}\n")
dist.destroy_process_group()
