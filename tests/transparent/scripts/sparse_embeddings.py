"""Embeddings with sparse gradients: `sparse_embeddings.py replicated|sharded`.

`sharded` gives each rank its own tables, as recommendation models do. One table is updated with the dense layers,
and one by a second optimizer, whose gradient therefore waits through the first commit point.
"""

import sys

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.nn.parallel import DistributedDataParallel

SHARDED = sys.argv[1] == "sharded"
ROWS, WIDTH, BATCH = 20_000, 16, 256

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
users = nn.EmbeddingBag(ROWS, WIDTH, mode="sum", sparse=True)
items = nn.Embedding(ROWS, WIDTH, sparse=True)
if not SHARDED:
    users, items = DistributedDataParallel(users), DistributedDataParallel(items)
top = DistributedDataParallel(nn.Linear(2 * WIDTH, 1))
first = torch.optim.SGD([*users.parameters(), *top.parameters()], lr=0.1)
second = torch.optim.SparseAdam(list(items.parameters()), lr=0.01)

norms = []
for _ in range(14):
    features = torch.cat([users(torch.randint(ROWS, (BATCH, 3))), items(torch.randint(ROWS, (BATCH,)))], 1)
    (top(features) - 1).square().mean().backward()
    first.step()
    mark("between")
    norms.append([next(table.parameters()).grad.to_dense().norm().item() for table in (users, items)])
    second.step()
    mark("updated")
    first.zero_grad()
    second.zero_grad()

with open(f"norms-{rank}.txt", "w") as file:
    file.write(f"{norms}\n")
dist.destroy_process_group()
