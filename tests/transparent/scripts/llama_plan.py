"""A small Llama with PyTorch's usual plan for tensor, sequence and loss parallelism, on pairs of ranks.

The embedding's gradient is replicated, those of the norms are partial, and the vocabulary is split unevenly.
"""

import argparse
import os

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    PrepareModuleInput,
    RowwiseParallel,
    SequenceParallel,
    loss_parallel,
    parallelize_module,
)

WORDS, WIDTH, LENGTH = 37, 16, 8


class FeedForward(nn.Module):
    def __init__(self):
        super().__init__()
        self.gate = nn.Linear(WIDTH, 24, bias=False)
        self.up = nn.Linear(WIDTH, 24, bias=False)
        self.down = nn.Linear(24, WIDTH, bias=False)

    def forward(self, hidden):
        return self.down(nn.functional.silu(self.gate(hidden)) * self.up(hidden))


class Llama(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, WIDTH)
        self.inner_norm = nn.RMSNorm(WIDTH)
        self.feed_forward = FeedForward()
        self.norm = nn.RMSNorm(WIDTH)
        self.output = nn.Linear(WIDTH, WORDS, bias=False)

    def forward(self, tokens):
        hidden = self.embedding(tokens)
        hidden = hidden + self.feed_forward(self.inner_norm(hidden))
        return self.output(self.norm(hidden))


PLAN = {
    "embedding": RowwiseParallel(input_layouts=Replicate(), output_layouts=Shard(1)),
    "inner_norm": SequenceParallel(),
    "feed_forward": PrepareModuleInput(input_layouts=Shard(1), desired_input_layouts=Replicate()),
    "feed_forward.gate": ColwiseParallel(),
    "feed_forward.up": ColwiseParallel(),
    "feed_forward.down": RowwiseParallel(output_layouts=Shard(1)),
    "norm": SequenceParallel(),
    "output": ColwiseParallel(input_layouts=Shard(1), output_layouts=Shard(-1), use_local_output=False),
}

parser = argparse.ArgumentParser()
parser.add_argument("steps", type=int)
parser.add_argument("--device", default="cpu")
parser.add_argument(
    "--embedding-only", action="store_true", help="split nothing else, so no update communicates"
)
parser.add_argument("--fsdp", action="store_true", help="shard over the pairs too")
parser.add_argument("--tied", action="store_true")
parser.add_argument("--keep-gradients", action="store_true", help="zero them in place")
parser.add_argument("--peaks", action="store_true", help="keep a partial maximum in the optimizer's state")
arguments = parser.parse_args()

if arguments.device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if arguments.device == "cuda" else "gloo")
mesh = init_device_mesh(arguments.device, (dist.get_world_size() // 2, 2), mesh_dim_names=("dp", "tp"))
torch.manual_seed(0)
model = Llama().to(arguments.device)
plan = {"embedding": RowwiseParallel(input_layouts=Replicate())} if arguments.embedding_only else PLAN
parallelize_module(model, mesh["tp"], plan)
if arguments.tied:
    model.output.weight = model.embedding.weight
if arguments.fsdp:
    fully_shard(model, mesh=mesh["dp"])
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, foreach=False)
data = torch.Generator().manual_seed(mesh["dp"].get_local_rank() if arguments.fsdp else 0)

losses = []
for _ in range(arguments.steps):
    tokens = torch.randint(WORDS, (4, LENGTH + 1), generator=data).to(arguments.device)
    with loss_parallel() if plan is PLAN else torch.enable_grad():
        loss = nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())
        mark("before backward")
        loss.backward()
    optimizer.step()
    mark("updated")
    if arguments.peaks:
        weight = model.embedding.weight
        peak = weight.to_local().detach().amax(0)
        optimizer.state[weight]["peak"] = DTensor.from_local(peak, weight.device_mesh, [Partial("max")])
    optimizer.zero_grad(set_to_none=not arguments.keep_gradients)
    losses.append(loss.item())

with open(f"losses-{dist.get_rank()}.txt", "w") as file:
    file.write(f"{losses}\n")
dist.destroy_process_group()
