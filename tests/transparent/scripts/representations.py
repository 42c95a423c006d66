"""A deterministic script with state that two processes represent differently, at realistic sizes."""

import itertools
import time

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

STEPS = 40


def fetch():
    return {name: torch.randn(64, 128) for name in ("tokens", "labels", "mask", "positions", "teacher")}


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
features = np.random.default_rng(0).standard_normal((4096, 128), dtype=np.float32)
# Rank 1 cannot build the frozen weights, which come from rank 0. Its replica has them.
frozen, head = nn.Linear(128, 4096).requires_grad_(False), nn.Linear(4096, 128)
model = nn.parallel.DistributedDataParallel(nn.Sequential(frozen, head))
optimizer = torch.optim.AdamW(head.parameters())
first, second = (iter(DataLoader(torch.randn(6400, 128), batch_size=64, num_workers=2)) for _ in range(2))
next(second)
scales = itertools.cycle([1.0, 0.5, 0.25])
tasks = iter({f"task {number}": number for number in range(STEPS)}.items())
durations, seen, facts = [0.0] * 1020, {f"document {number}" for number in range(1018)}, {}
batch = fetch()
for _ in range(STEPS):
    began = time.time()
    name, number = next(tasks)
    inputs = (
        sum(batch.values()) + next(first) + next(second) + torch.from_numpy(features[number : number + 64])
    )
    output = model(inputs)
    output.register_hook(lambda _: facts.update(backward=torch._C._current_graph_task_id()))
    loss = nn.functional.mse_loss(output, batch["labels"])  # its storage is as large as `output`
    reported = loss.detach().numpy()
    (loss * next(scales)).backward()
    facts.update(buffer=inputs.data_ptr(), node=loss.grad_fn._sequence_nr(), saved_at=time.time_ns())
    seen.add(name)
    # The receiver's buffer has stale bytes, and so has the padding of the shorter pickle.
    torch.full((64, 128), time.time() % 1)
    dist.broadcast(torch.empty(64, 128) if rank else inputs, src=0)
    dist.all_gather_object([None, None], {"texts": name * (1 + 500 * rank), "scores": torch.ones(3)})
    durations.append(time.time() - began)
    batch = fetch()
    optimizer.step()
    optimizer.zero_grad()
print(reported, facts, len(seen), sum(durations))
