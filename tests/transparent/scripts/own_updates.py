"""Trains without an optimizer until the file `use-optimizer` exists in the folder that it is given."""

import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

how, folder = sys.argv[1:3]
dist.init_process_group("gloo")
weight = torch.nn.Parameter(torch.ones(4))
while not Path(folder, "use-optimizer").exists():
    loss = weight.square().sum()
    if how == "backward":
        loss.backward()
    else:
        (weight.grad,) = torch.autograd.grad(loss, [weight])
    weight.data -= 0.25 * weight.grad
    weight.grad = None
    time.sleep(0.003)

dist.broadcast(weight.data, 0)
optimizer = torch.optim.SGD([weight], lr=0.1)
while True:
    weight.sum().backward()
    dist.all_reduce(weight.grad)
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.1)
