"""A model that no two ranks share: `unreplicated.py fsdp|zero|pipeline|scaled STEPS [cuda]`.

With four ranks, each stage of the pipeline is tensor-parallel over two. `scaled` passes a closure and an argument to its optimizer.
"""

import os
import sys

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

LAYOUT, STEPS, DEVICE = sys.argv[1], int(sys.argv[2]), (*sys.argv[3:], "cpu")[0]
WIDTH = 16

if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
hidden = 32 if LAYOUT == "pipeline" else 33  # FSDP pads the shards of an odd size
hidden = int(os.environ.get("HIDDEN", hidden))
blocks = [nn.Sequential(nn.Linear(WIDTH, hidden), nn.GELU(), nn.Linear(hidden, WIDTH)) for _ in range(3)]
model = nn.Sequential(*blocks).to(DEVICE)

# Too large for a snapshot, and a replacement cannot build it: it depends on the other ranks.
values = torch.randint(-8, 8, (1 << 15, WIDTH), generator=torch.Generator().manual_seed(rank))
table = values.to(DEVICE) / 8  # its sums are exact in any order
del values
dist.all_reduce(table)

if LAYOUT == "fsdp":
    mesh = init_device_mesh(DEVICE, (ranks,))
    for module in (*blocks, model):
        fully_shard(module, mesh=mesh)
elif LAYOUT == "zero":
    model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
elif LAYOUT == "pipeline":
    mesh = init_device_mesh(DEVICE, (2, ranks // 2), mesh_dim_names=("pipeline", "tensor"))
    for block in blocks:
        parallelize_module(block, mesh["tensor"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    index, group = mesh["pipeline"].get_local_rank(), mesh.get_group("pipeline")
    stage = PipelineStage(model, index, 2, torch.device(DEVICE), group=group)
    pipeline = ScheduleGPipe(stage, 2, loss_fn=nn.functional.mse_loss)


class Scaled(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self, closure, scale):
        closure()
        for parameter in self.param_groups[0]["params"]:
            parameter -= scale * self.param_groups[0]["lr"] * parameter.grad


if LAYOUT == "scaled":
    optimizer = Scaled(model.parameters(), {"lr": 0.01})
elif LAYOUT == "zero":
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.01)
else:
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, foreach=False)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
torch.manual_seed(0 if LAYOUT == "pipeline" else rank)


def local(tensor):
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def backward():
    batch = table[torch.randint(len(table), (4,))]
    if LAYOUT != "pipeline":
        (model(batch) - batch.flip(1)).square().mean().backward()
        mark("before clipping")
        nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=False)
    elif stage.is_first:
        pipeline.step(batch)
    else:
        pipeline.step(target=batch.flip(1))


average = [local(parameter.detach()).clone() for parameter in model.parameters()]
history = []
for _ in range(STEPS):
    backward()
    mark("reduced")
    optimizer.step(*([lambda: None, 0.5] if LAYOUT == "scaled" else []))
    mark("updated")
    history.append(sum(local(parameter.grad).abs().sum().item() for parameter in model.parameters()))
    scheduler.step()
    optimizer.zero_grad(set_to_none=LAYOUT != "zero")
    for mean, parameter in zip(average, model.parameters(), strict=True):
        mean.lerp_(local(parameter.detach()), 0.1)

mark("after the loop")
with open(f"history-{rank}.txt", "w") as file:
    file.write(f"{history}\n{[mean.sum().item() for mean in average]}\n")
dist.destroy_process_group()
