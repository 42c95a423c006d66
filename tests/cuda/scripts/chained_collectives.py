"""Issues dependent direct collectives, and waits only for the last of each chain."""

import os

import torch
import torch.distributed as dist

from tests.cuda import hardware
from tests.cuda.stub import control

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
if hardware.uses_stub():
    control.configure(collective_ms=10)
dist.init_process_group("nccl")
rank = dist.get_rank()
weight = torch.nn.Parameter(torch.zeros(1 << 19, device="cuda"))
optimizer = torch.optim.SGD([weight], lr=0.01)

count = torch.ones(1, device="cuda")
dist.all_reduce(count, async_op=True)
dist.broadcast(weight.data, 0, async_op=True).wait()
count += 1
assert count.item() == 3, "a warm-up must get the collective's result, not the tensor's later value"

for step in range(50):
    (weight * (rank + step)).sum().backward()
    part = weight.grad.chunk(2)[rank]
    dist.reduce_scatter_tensor(part, weight.grad, async_op=True)
    dist.all_gather_into_tensor(weight.grad, part, async_op=True).wait()
    weight.grad /= 2
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
