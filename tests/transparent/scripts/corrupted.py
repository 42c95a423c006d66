"""One weight changes in the first process of rank 2, as after a memory fault. All ranks must end up equal."""

import os

import torch
import torch.distributed as dist

STEPS, FAULT_STEP = 20, 5

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
net = torch.nn.Linear(64, 64)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(STEPS):
    if step == FAULT_STEP and os.environ["KEEPSTEP_WORKER"] == "2":
        net.weight.data[0, 1] += 1.0
    model(torch.randn(2, 64)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
first = net.weight.detach().clone()
dist.broadcast(first, 0)
assert torch.equal(first, net.weight)
dist.destroy_process_group()
