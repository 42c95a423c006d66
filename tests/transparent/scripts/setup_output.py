"""Its setup writes files that the loop keeps, removes and appends to, and a folder with a name of its own."""

import os
import subprocess
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
is_first = dist.get_rank() == 0
if is_first:
    dated = Path(f"scratch/run-{time.time_ns()}")
    dated.mkdir(parents=True)
    (dated / "notes").write_text("notes")
    Path("scratch/model").mkdir(exist_ok=True)
    Path("scratch/model/config.json").write_text("{}")
    subprocess.run("mkdir -p scratch/data && echo a > scratch/data/vocabulary", shell=True, check=True)
    if not os.path.islink("scratch/latest"):
        os.symlink("model", "scratch/latest")
    Path("starting").write_text("the loop removes this")
    Path("scratch/draft").write_text("the loop renames this")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
for step in range(30):
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if is_first and step == 2:
        os.remove("starting")
        os.rename("scratch/draft", "final")
if is_first:
    torch.save(model.module.state_dict(), "scratch/model/weights.pt")
    (dated / "notes").write_text("finished")
    dated.rename("scratch/finished")
