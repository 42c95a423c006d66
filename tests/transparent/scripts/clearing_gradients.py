"""Rank 0 stays inside `weight.grad = None` after step 5, until its job ends or a minute has passed.

PyTorch releases the GIL while it frees a gradient, so any script can be caught there for a moment.
The other layer's gradients are zeroed in place, and kept in a list whose name does not say what they are.
"""

import time
import weakref

import torch
import torch.distributed as dist
from marks import mark
from torch import nn


def linger():
    mark("clearing")
    time.sleep(60)


dist.init_process_group("gloo")
torch.manual_seed(0)
net = nn.Sequential(nn.Linear(60, 61), nn.Tanh(), nn.Linear(61, 1))
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.Adam(model.parameters())
for step in range(1, 9):
    model(torch.full((2, 60), step + dist.get_rank() / 2)).square().mean().backward()
    if step == 1:
        buffers = [weight.grad for weight in net[2].parameters()]
    optimizer.step()
    if step == 5 and dist.get_rank() == 0:
        weakref.finalize(net[0].weight.grad, linger)
    net[0].zero_grad()
    for buffer in buffers:
        buffer.zero_()
dist.destroy_process_group()
