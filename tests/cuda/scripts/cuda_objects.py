"""DDP with what scripts keep around it: a prefetching stream, timing events and CUDA graphs.

It never selects a device, and trains on GPUs other than those of its LOCAL_RANK.
"""

import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from tests.cuda.stub import control
from tests.transparent.scripts.marks import mark

STEPS, SLOW_STEP, CAPTURE_STEPS = 80, 70, (3, 9)

device = torch.device("cuda", (1 + int(os.environ["LOCAL_RANK"])) % int(os.environ["WORLD_SIZE"]))
# The rewritten backend accepts only the GPU of LOCAL_RANK, unless it is given another.
dist.init_process_group("nccl", device_id=device if torch.__version__ >= "2.15" else None)
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(8, 8), nn.Dropout()).to(device))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
torch.manual_seed(1 + dist.get_rank())


def prefetch(step):
    control.configure(copy_ms=1500 * (step == SLOW_STEP))
    with torch.cuda.stream(stream := torch.cuda.Stream(device)):
        batch = torch.randn(4, 8).pin_memory().to(device, non_blocking=True)
    control.configure()
    return stream, batch


events = []
upcoming = prefetch(0)
for step in range(STEPS):
    if step == SLOW_STEP:
        mark("prefetching")
    stream, batch = upcoming
    torch.cuda.current_stream(device).wait_stream(stream)
    events.append(torch.cuda.current_stream(device).record_event(torch.cuda.Event(enable_timing=True)))
    if step in CAPTURE_STEPS:
        with torch.cuda.device(device), torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
            batch.sum()
        os.environ[f"KEEPSTEP_TEST_CAPTURED_{step}"] = "1"  # no snapshot holds such a variable
    (model(batch) - batch).square().mean().backward()
    upcoming = prefetch(step + 1)
    optimizer.step()
    optimizer.zero_grad()

torch.cuda.synchronize(device)
assert all(f"KEEPSTEP_TEST_CAPTURED_{step}" in os.environ for step in CAPTURE_STEPS)
Path(f"times-{dist.get_rank()}").write_text(str(len([events[0].elapsed_time(one) for one in events])))
dist.destroy_process_group()
