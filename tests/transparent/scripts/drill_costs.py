"""A small model whose drills cost as much as a large one's. Usage: drill_costs.py cpu|cuda ddp|fsdp CASE...

Each rank has one case, which scales the rates that its drills assume or reach:
repeats: the recording fits only if equal results are kept once.
large-results, large-state: the recording, or the copy of the tensors, is predicted to take too long.
slow-results, slow-state: it is predicted to fit, but takes longer than the limit.
"""

import os
import sys
import time

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

DEVICE, LAYOUT = sys.argv[1:3]
WIDTH, LAYERS, MICRO_BATCHES, STEPS = 64, 2, 4, 30
MODEL_BYTES = LAYERS * WIDTH * WIDTH * 4
STOP_AT_S = 3.0


def slow_down(owner, name):
    original = getattr(owner, name)
    setattr(owner, name, lambda *arguments: time.sleep(1) or original(*arguments))


def scale_costs(case):
    from keepstep.core import drill_budget
    from keepstep.transparent.drill import recording, source
    from keepstep.worker.mirror.transport.client import MirrorReader
    from keepstep.worker.transfer import server

    if case == "repeats":  # two steps gather 16 models and scatter 4, of which 6 in all are distinct
        plan = drill_budget.plan_drill
        drill_budget.plan_drill = lambda state, volume, room: plan(state, volume, 7 * MODEL_BYTES)
        source.CollectiveRecorder.__init__ = limited(source.CollectiveRecorder.__init__)
    elif case == "large-results":
        drill_budget.COLLECTIVE_S = 100.0
    elif case == "large-state":
        drill_budget.COPY_BYTES_PER_S = 100.0
    else:
        drill_budget.STOP_AT_S = STOP_AT_S
        if case == "slow-results":
            slow_down(recording, "_content_key")
        elif LAYOUT == "fsdp":
            slow_down(MirrorReader, "read")
        else:  # as to another node, over a slow link
            slow_down(server, "_read")


def limited(initialize):
    return lambda self, limit_bytes, *others: initialize(self, 7 * MODEL_BYTES, *others)


if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
if (
    "keepstep.transparent.drill.source" in sys.modules
    and "keepstep.transparent.drill.runner" not in sys.modules
):
    scale_costs(sys.argv[3 + dist.get_rank()])
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))).to(DEVICE)
if LAYOUT == "fsdp":
    for module in (*model, model):
        fully_shard(module)
else:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
torch.manual_seed(dist.get_rank())
for _ in range(STEPS):
    for _ in range(MICRO_BATCHES):
        loss = model(torch.randn(2, WIDTH).to(DEVICE)).square().mean()
        loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    print(loss.item())
dist.destroy_process_group()
