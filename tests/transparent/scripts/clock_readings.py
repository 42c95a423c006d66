"""Logs its clocks at every step, until it is stopped. It has two phases and a loader worker."""

import json
import os
import time
from timeit import default_timer

import torch
import torch.distributed as dist

started = default_timer()
last_step_time = time.monotonic()


def is_recent(time_s):
    return 0 <= time.monotonic() - time_s < 86400


def collate(samples):
    return torch.stack(samples), is_recent(started)


dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
for _ in range(3):
    assert is_recent(started)
    model(torch.ones(4)).sum().backward()
    optimizer.step()
for x, worker_agrees in torch.utils.data.DataLoader(torch.randn(9999, 4), num_workers=1, collate_fn=collate):
    assert worker_agrees and is_recent(started) and is_recent(last_step_time)
    last_step_time = time.monotonic()
    model(x).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if dist.get_rank() == 1:
        with open("readings.jsonl", "a") as log:
            print(json.dumps([os.getpid(), started, time.monotonic(), time.time()]), file=log)
    time.sleep(0.1)
