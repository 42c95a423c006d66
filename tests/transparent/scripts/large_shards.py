"""FSDP2 with large shards and cheap steps, without end: `large_shards.py SHARD_MIB GROWTH_FILE`.

Once the file exists, each rank allocates as many MiB as it says for a part of every step.
"""

import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

SHARD_MIB = int(sys.argv[1])
GROWTH_FILE = Path(sys.argv[2])
LAYER_MIB = 8  # per rank

dist.init_process_group("gloo")
torch.manual_seed(0)
model = fully_shard(nn.Linear(16, 16))
with torch.device("meta"):
    width = 256 * LAYER_MIB * dist.get_world_size()
    frozen = nn.Sequential(*(nn.Linear(1024, width, bias=False) for _ in range(SHARD_MIB // LAYER_MIB)))
fully_shard(frozen.requires_grad_(False)).to_empty(device="cpu")
for index, parameter in enumerate(frozen.parameters()):
    parameter.to_local().fill_(1000 * dist.get_rank() + index)
optimizer = torch.optim.AdamW([*model.parameters(), *frozen.parameters()])


def evaluate(size_mib):
    results = [b"x" * (1 << 20) for _ in range(size_mib)]
    dist.barrier()
    return len(results)


while True:
    model(torch.randn(4, 16)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    evaluate(int(GROWTH_FILE.read_text() or 0) if GROWTH_FILE.exists() else 0)
    time.sleep(2)  # spares and drills get only idle CPU time
