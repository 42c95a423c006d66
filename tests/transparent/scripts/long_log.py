"""A script whose loss depends on logs that grow quickly. It edits, sorts and cuts their old entries."""

import json
import time
from pathlib import Path

import torch
import torch.distributed as dist

STEPS = 60
ENTRIES_PER_STEP = 300

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
# These two begin as large data, like the log of a resumed Trainer. So they are histories by the first drill.
log = [{"step": -1, "loss": 9.0} for _ in range(1100)]
times = [{"at": 0.0} for _ in range(1100)]
by_step = {}
for step in range(STEPS):
    loss = model(torch.randn(2, 4)).square().mean()
    (loss * (1 + sum(entry["loss"] for entry in log) % 1)).backward()
    optimizer.step()
    optimizer.zero_grad()
    for _ in range(ENTRIES_PER_STEP):
        log.append({"step": len(by_step), "loss": loss.item()})
        by_step[len(by_step)] = (step, loss.item())
        times.append({"at": time.time()})
    best = min(log, key=lambda entry: entry["loss"])
    best["wins"] = best.get("wins", 0) + 1
    if step % 7 == 0:
        log[step]["loss"] += 0.25
    if step == 20:
        log.sort(key=lambda entry: entry["loss"])
    if step == 30:
        del log[:500]
Path("results").mkdir(exist_ok=True)
Path(f"results/{rank}.json").write_text(json.dumps([log, by_step, len(times)]))
dist.destroy_process_group()
