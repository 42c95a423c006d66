"""A small sharded model with dropout, whose training and validation run in torchtitan's wrappers for CUDA graphs."""

import argparse
import importlib
import importlib.util
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from tests.cuda.stub import control
from tests.transparent.scripts.marks import mark

parser = argparse.ArgumentParser()
parser.add_argument("layout", choices=["fsdp", "replicas"])
parser.add_argument("--rows", type=int, default=8)
parser.add_argument("--steps", type=int, default=40)
parser.add_argument("--keep-gradients", action="store_true", help="as with a graph for each micro-batch")
options = parser.parse_args()
VALIDATION_PERIOD = 7
EAGER_CALLS = 3

NAME = "cuda_graph" if importlib.util.find_spec("torchtitan.distributed.cuda_graph") else "accelerator_graph"
graphs = importlib.import_module(f"torchtitan.distributed.{NAME}")
wrap = getattr(graphs, f"wrap_with_{NAME}")
getattr(graphs, f"{NAME}_manager").capture_allowed = False  # as its validator does, in a library's global

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
rank = dist.get_rank()
torch.manual_seed(0)
model = nn.Sequential(nn.Embedding(options.rows, 64), nn.Dropout(), nn.Linear(64, 4)).cuda()
if options.layout == "fsdp":
    fully_shard(model)
else:
    fully_shard(model, mesh=init_device_mesh("cuda", (2, 1), mesh_dim_names=("replicate", "shard")))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
torch.manual_seed(1 + rank)


def forward_backward(tokens):
    loss = model(tokens).square().mean()
    mark("capturing" if torch.cuda.is_current_stream_capturing() else "eager")
    loss.backward()
    return loss.detach(), {}


def evaluate(tokens):
    result = model(tokens).square().mean()
    model.reshard()
    return result


if options.keep_gradients:
    train = wrap(forward_backward, num_warmup_iterations=EAGER_CALLS)
else:
    train = getattr(graphs, f"wrap_fwd_bwd_with_{NAME}")(
        forward_backward, parameters=model.parameters(), num_warmup_iterations=EAGER_CALLS
    )
validate = wrap(evaluate, num_warmup_iterations=1)

with open(f"log-{rank}", "w") as log:
    for step in range(options.steps):
        optimizer.zero_grad(set_to_none=not options.keep_gradients)
        dist.all_reduce(torch.ones(1, device="cuda"))  # replicas log this
        mark("before")
        if os.environ.get("TEST_HANG") == f"worker {os.environ.get('KEEPSTEP_WORKER')}, step {step}":
            torch.cuda.synchronize()
            control.lose_next_collective()
        loss, _ = train(torch.randint(8, (4,)).cuda())
        mark("after")
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if step == 1:
            getattr(graphs, f"{NAME}_manager").capture_allowed = True
        print(step, loss.item(), getattr(graphs, f"{NAME}_manager").capture_allowed, file=log)
        if (step + 1) % VALIDATION_PERIOD == 0:
            with torch.no_grad():
                print([validate(torch.randint(8, (4,)).cuda()).item() for _ in range(3)], file=log)
