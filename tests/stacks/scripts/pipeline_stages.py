"""Two pipeline stages that keep the names of the whole model: `pipeline_stages.py STEPS`."""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

from tests.stacks.scripts import whole_state
from tests.transparent.scripts.marks import mark

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
layers = nn.Sequential(*(nn.Linear(8, 8) for _ in range(4)))[2 * rank : 2 * rank + 2]
schedule = ScheduleGPipe(
    PipelineStage(layers, rank, 2, torch.device("cpu")), 2, loss_fn=nn.functional.mse_loss
)
optimizer = torch.optim.SGD(layers.parameters(), lr=0.1)
for step in range(1, int(sys.argv[1]) + 1):
    batch = torch.randn(4, 8)
    if rank == 0:
        schedule.step(batch)
    else:
        schedule.step(target=batch.flip(1))
    mark("reduced")
    optimizer.step()
    optimizer.zero_grad()
    whole_state.record(step, whole_state.of_stages, layers)
dist.destroy_process_group()
