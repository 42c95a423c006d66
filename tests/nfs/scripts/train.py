"""DDP that reads data/ and writes to out/ in several ways. Each step pauses for PAUSE_S seconds."""

import hashlib
import json
import os
import shutil
import time
from pathlib import Path

import torch
import torch.distributed as dist
from network import build_model
from torch.nn.parallel import DistributedDataParallel

STEPS = 400
BATCH = 4
EXPORT_EVERY = 5
OUT = Path("out")

dist.init_process_group("gloo")
rank = dist.get_rank()
config = json.loads(Path("data/config.json").read_text())
torch.manual_seed(rank)
model = DistributedDataParallel(build_model(config["inputs"]))
optimizer = torch.optim.AdamW(model.parameters(), lr=config["lr"])
OUT.mkdir(exist_ok=True)

with open(f"data/shard-{rank}.bin", "rb") as shard, open(OUT / f"loss-{rank}.txt", "w") as losses:
    for step in range(STEPS):
        batch = torch.tensor(list(shard.read(BATCH * config["inputs"]))).view(BATCH, -1) / 255
        loss = (model(batch) - batch.sum(1, keepdim=True)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

        weights = json.dumps([parameter.tolist() for parameter in model.parameters()])
        print(step, loss.item(), file=losses, flush=True)
        with open(OUT / f"weights-{rank}.txt", "a") as digests:
            print(step, hashlib.sha256(weights.encode()).hexdigest(), file=digests)
        if rank == 0 and step % EXPORT_EVERY == 0:
            folder = OUT / f"export-{step}"
            folder.mkdir()
            (folder / "weights.tmp").write_text(weights)
            os.replace(folder / "weights.tmp", folder / "weights.json")
            if step:
                shutil.rmtree(OUT / f"export-{step - EXPORT_EVERY}")
        print(f"rank {rank} has finished step {step}")
        time.sleep(float(os.environ.get("PAUSE_S", "0")))
dist.destroy_process_group()
