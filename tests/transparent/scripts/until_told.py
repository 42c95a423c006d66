"""Trains with loader workers, slowly until the file `hurry` exists.

Usage: until_told.py ddp|fsdp [SETUP_SECONDS [URL [late]]]. Each rank posts to the URL before that setup, or after it.
"""

import hashlib
import os
import sys
import time
import urllib.request
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

dist.init_process_group("gloo")
rank = dist.get_rank()
Path(f"started-{rank}").write_text("A warm-up writes this into its sandbox.")
print(f"rank {rank} begins its setup", flush=True)
if len(sys.argv) == 4:
    urllib.request.urlopen(sys.argv[3], b"").close()
time.sleep(float(sys.argv[2]) if len(sys.argv) > 2 else 0.0)
if "late" in sys.argv:
    urllib.request.urlopen(sys.argv[3], b"").close()
torch.manual_seed(0)
model = torch.nn.Linear(16, 16)
model = fully_shard(model) if sys.argv[1] == "fsdp" else torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(rank + 1)
losses = []
for batch in DataLoader(
    torch.randn(4 * 400, 16), batch_size=4, num_workers=1, multiprocessing_context="fork"
):
    loss = (model(batch) - torch.randn(4, 16)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    losses.append(loss.item())
    if not os.path.exists("hurry"):
        time.sleep(0.5)
Path(f"result-{rank}").write_text(hashlib.sha256(repr(losses).encode()).hexdigest())
dist.destroy_process_group()
