"""FSDP2 whose host reaches `optimizer.step()` before a collective and two copies to pinned memory have ended.

Each step trains on what the previous one has copied, so a snapshot that reads that memory early changes the result.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from tests.cuda.stub import control
from tests.transparent.scripts.marks import mark

STEPS = 14

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
torch.manual_seed(0)
model = fully_shard(nn.Sequential(nn.Linear(8, 16), nn.Linear(16, 8)).cuda())
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
torch.manual_seed(dist.get_rank())
small = torch.zeros(8).pin_memory()
large = torch.zeros(2048).pin_memory()
array = large.numpy()


@optimizer.register_step_pre_hook
def queue_work(*_):
    """The harness waits for the GPU in a global hook, which runs before this one."""
    noise = torch.randn(1 << 19, device="cuda")
    mark("before the last collective")
    dist.all_reduce(noise)
    # The copies of a warm-up must outlast a restore that does not wait for them.
    control.configure(copy_ms=250 if optimizer.state else 1500)
    small.copy_(noise[:8], non_blocking=True)
    large.copy_(noise[:2048], non_blocking=True)
    control.configure()


def reporting(finish):
    def finish_within_capture(self):
        if not torch.cuda.current_stream().query():
            os.write(2, b"the heap was walked before the GPU was idle\n")
        return finish(self)

    return finish_within_capture


if module := sys.modules.get("keepstep.transparent.device_wait"):
    module.DeviceWait.finish_within_capture = reporting(module.DeviceWait.finish_within_capture)

for _ in range(STEPS):
    torch.cuda.synchronize()
    model(torch.randn(4, 8, device="cuda") + small.cuda() + float(array[-1])).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
