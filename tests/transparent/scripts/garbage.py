"""Keeps state that depends on when the garbage collector runs: a redrawn figure, a weak cache and finalizers."""

import weakref

import matplotlib.pyplot as plt
import torch
import torch.distributed as dist
from torch import nn

spans = weakref.WeakValueDictionary()


class Span:
    """An object in a reference cycle, so that only the collector frees it."""

    open_count = 0

    def __init__(self, step):
        self.root = self
        Span.open_count += 1
        spans[step] = self

    def __del__(self):
        Span.open_count -= 1


def draw(values):
    plt.clf()
    plt.plot(values, marker="o", label="loss")
    plt.legend()
    plt.savefig("loss.png")


plt.rcParams["figure.figsize"] = (2, 2)
dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
losses = []
for step in range(60):
    Span(step)
    loss = model(torch.randn(4, 8)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    losses.append(loss.item())
    if step % 2 and dist.get_rank() == 0:
        draw(losses)
dist.destroy_process_group()
