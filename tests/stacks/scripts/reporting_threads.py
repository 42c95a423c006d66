"""Threads of libraries that only report: a tensorboardX writer, progress bars and a log listener."""

import logging.handlers
import queue

import rich.progress
import tensorboardX
import torch
import torch.distributed as dist
import tqdm
from torch import nn

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
writer = tensorboardX.SummaryWriter(f"board{dist.get_rank()}")
listener = logging.handlers.QueueListener(queue.Queue(), logging.NullHandler())
listener.start()
with rich.progress.Progress():
    for step in tqdm.trange(30):
        loss = model(torch.randn(4, 8)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        writer.add_scalar("loss", loss.item(), step)
listener.stop()
writer.close()
