"""A PPO-like loop: a slow rollout, and then a varying number of quick updates.

With "native", rank 1 alone has rollouts, and their state is in the C library. With "evaluations", there are also
slow evaluations. With "ctypes", the rollouts take no time, and call the C library.
The loop ends at iteration N if the file END_PREFIX + N exists.
"""

import ctypes
import itertools
import os
import random
import sys
import time

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
early_stops = random.Random(0)
pause_s = float(os.environ["PAUSE_S"])


def rollout():
    if "ctypes" in sys.argv:
        return torch.randn(16, 8) * (ctypes.CDLL(None).rand() / 2**31)
    if "native" not in sys.argv:
        time.sleep(pause_s)
    elif rank == 1:
        time.sleep(pause_s)
        return torch.randn(16, 8) * (ctypes.pythonapi.rand() / 2**31)  # unseen, like an extension module
    return torch.randn(16, 8)


for iteration in itertools.count():
    if os.path.exists(f"{os.environ['END_PREFIX']}{iteration}"):
        break
    states = rollout()
    for update in range(early_stops.choice([12, 16, 20])):
        if update == 6 and "evaluations" in sys.argv:
            time.sleep(pause_s)
            dist.all_reduce(states.mean())
        time.sleep(0.1 * ("ctypes" in sys.argv))
        (model(states) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
dist.destroy_process_group()
