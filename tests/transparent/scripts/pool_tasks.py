"""Thread pools average the loss on a gloo group of their own, which steers the training, and append to a log.

With --late, some tasks wait for a later step, on one rank or on both, and one communicates until then.
"""

import argparse
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist

from tests.transparent.scripts import marks

parser = argparse.ArgumentParser()
parser.add_argument("--device", default="cpu")
parser.add_argument("--steps", type=int, default=36)
parser.add_argument("--late", action="store_true")
parser.add_argument("--first-mark", type=int, default=0)
args = parser.parse_args()


def mark(place):
    """The harness answers no mark while it holds the job for a drill, which would make the tasks slow."""
    if step >= args.first_mark:
        marks.mark(place)


def average(loss):
    mark("task")
    dist.all_reduce(loss, group=side)
    mark("reduced")
    gathered = [None, None]
    dist.all_gather_object(gathered, rank * loss.item(), group=side)
    return sum(gathered)


def append(line):
    with open(f"log{rank}.jsonl", "a") as file:
        print(line, file=file)
    mark("logged")


def count_ranks(after):
    if after is not None:
        after.wait()
    count = torch.ones(1)
    dist.all_reduce(count, group=late_group)
    dist.barrier(group=late_group)
    return count.item()


def poll_until(event):
    is_set = torch.zeros(1)
    while not is_set.item():
        dist.all_reduce(is_set.fill_(event.is_set()), group=late_group)
    return count_ranks(None)


if args.device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if args.device == "cuda" else "gloo")
rank = dist.get_rank()
side = dist.new_group(backend="gloo")
late_group = dist.new_group(backend="gloo")
metrics, logs, background = (ThreadPoolExecutor(1) for _ in range(3))
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).to(args.device))
optimizer = torch.optim.Adam(model.parameters())
scale = 1.0
for step in range(args.steps):
    time.sleep(0.05)
    loss = model(torch.randn(8, 4).to(args.device)).square().mean()
    (scale * loss).backward()
    # It is still running when the step begins.
    averaged = metrics.submit(average, loss.detach().to("cpu", copy=True))
    optimizer.step()
    optimizer.zero_grad()
    scale = 1 / averaged.result()
    logs.submit(append, [step, scale])
    if args.late and step in (3, 7):
        released = threading.Event()
        counted = background.submit(count_ranks, released if rank == 0 or step == 7 else None)
    elif args.late and step == 11:
        released = threading.Event()
        counted = background.submit(poll_until, released)
    elif args.late and step in (5, 9, 12):
        released.set()
        assert counted.result() == 2
logs.shutdown()
dist.destroy_process_group()
