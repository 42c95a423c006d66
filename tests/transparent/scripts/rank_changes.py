"""Rank 1 alone changes large data, hooks and native settings at step 12. They all decide the loss from step 24 on."""

import decimal
import mmap
import sys

import numpy
import torch
import torch.distributed as dist
from torch import nn


def backend(graph, inputs):
    """Compile to a graph whose results show whether its sizes are dynamic, as rounding may."""
    scale = 1.001 if any(isinstance(value, torch.SymInt) for value in inputs) else 1.0
    return lambda *values: [result * scale for result in graph(*values)]


@torch.compile(backend=backend)
def loss_of(output, target):
    return (output - target).square().mean()


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8))
optimizer = torch.optim.Adam(model.parameters(), 0.01)
torch.manual_seed(1 + rank)
samples = [{"path": f"images/{index:08d}.jpg", "skip": False} for index in range(100_000)]
labels = numpy.zeros(3 << 20, numpy.uint8)
if "shared" in sys.argv:
    labels = numpy.frombuffer(mmap.mmap(-1, 8 << 20), numpy.uint8)
images = [bytearray(8000) for _ in range(2000 if "images" in sys.argv else 0)]
spreads = []
for step in range(36):
    if step == 12 and rank == 1:
        samples[77_777]["skip"] = True
        labels[2_777_777] = 1
        model.module.register_forward_hook(lambda module, inputs, output: output.clamp(-0.5, 0.5))
        decimal.getcontext().prec = 3
        numpy.seterr(under="warn")
    scale = 1.0 + len(images)
    if step >= 24:
        scale += samples[77_777]["skip"] + float(labels[2_777_777]) + float(decimal.Decimal(1) / 3)
    x = torch.randn(7 if step == 11 else 48, 8)
    with model.module.register_forward_hook(lambda *call: spreads.append(call[2].std().item())) as handle:
        loss = loss_of(model(x), x.sin()) * scale
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
