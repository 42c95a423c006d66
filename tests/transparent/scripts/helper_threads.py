"""Helper threads that wait for work: one with state that steers the training, and one that only waits for the end."""

import queue
import threading

import torch
import torch.distributed as dist
from torch import nn


def smooth(losses, weights):
    average = 1.0
    while (loss := losses.get()) is not None:
        average = 0.9 * average + 0.1 * loss
        weights.put(1 / average)


def watch(stop):
    while not stop.wait(600):
        print("still training")


dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
torch.manual_seed(1 + dist.get_rank())
losses, weights, stop = queue.Queue(), queue.Queue(), threading.Event()
threads = [
    threading.Thread(target=smooth, args=(losses, weights)),
    threading.Thread(target=watch, args=(stop,)),
]
for thread in threads:
    thread.start()
weight = 1.0
for _ in range(30):
    inputs = torch.randn(4, 8)
    loss = (model(inputs) - inputs.sin()).square().mean()
    optimizer.zero_grad()
    (weight * loss).backward()
    optimizer.step()
    losses.put(loss.item())
    weight = weights.get()
    while not losses.not_empty._waiters:  # a real step lasts long enough for the thread to get there
        stop.wait(0.001)
losses.put(None)
stop.set()
for thread in threads:
    thread.join()
