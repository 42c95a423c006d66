"""A healthy job that cannot be protected: threads communicate, and the ranks take different numbers of steps."""

import os
import threading

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as checkpoint
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(rank)
side = dist.new_group(backend="gloo")
seen = []


def train(model, steps):
    for _ in range(steps):
        model(torch.randn(4, 32)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def communicate():
    dist.all_reduce(total := torch.ones(1), group=side)
    seen.append(total.item())


compressed, joining = (DistributedDataParallel(nn.Linear(32, 32)) for _ in range(2))
compressed.register_comm_hook(
    powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2), powerSGD_hook.powerSGD_hook
)
optimizer = torch.optim.SGD([*compressed.parameters(), *joining.parameters()], lr=0.1)
train(compressed, 4)

thread = threading.Thread(target=communicate)
thread.start()
saving = checkpoint.async_save(compressed.state_dict(), checkpoint_id="saved", process_group=dist.new_group())
train(compressed, 1)
thread.join()
saving.result()
checkpoint.load(compressed.state_dict(), checkpoint_id="saved")
if rank == 0:
    seen.append(sorted(dist.recv(torch.empty(1)) for _ in range(size - 1)))
else:
    dist.send(torch.ones(1), dst=0)


@torch.compile(backend="aot_eager", fullgraph=True)
def mean_of_ranks(value):
    total = value.clone()
    dist.all_reduce(total)
    return total / size


seen.append(mean_of_ranks(torch.randn(2)).tolist())

with joining.join(divide_by_initial_world_size=False):
    train(joining, 2 + 2 * rank)

dist.destroy_process_group()
dist.init_process_group("gloo", f"file://{os.path.abspath('rendezvous')}", rank=rank, world_size=size)
dist.all_gather_object(ranks := [None] * size, rank)
seen.append(ranks)

with open(f"seen-{rank}.txt", "w") as file:
    file.write(f"{seen}\n")
dist.destroy_process_group()
