"""A loop whose loss depends on a library's globals, or with `native` on libc's generator. It times and saves each step."""

import ctypes
import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn

sys.path.append(os.path.join(os.path.dirname(__file__), "site-packages"))
import counting

STEPS = 80


def scale():
    return 1 + ctypes.CDLL(None).rand() % 1000 if "native" in sys.argv else counting.scale()


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(16, 32), nn.Dropout(), nn.Linear(32, 4)))
optimizer = torch.optim.AdamW(model.parameters())
durations = []
with open(f"losses{rank}.txt", "w") as log:
    for step in range(STEPS):
        began = time.time()
        optimizer.zero_grad()
        loss = model(torch.randn(8, 16)).square().mean() * scale()
        loss.backward()
        optimizer.step()
        durations.append(time.time() - began)
        print(step, loss.item(), file=log)
        if step == 3:
            counting.evaluate()
        torch.save(model.state_dict(), f"model{rank}-{step % 8}.pt")
