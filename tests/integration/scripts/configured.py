"""A model-aware script with a configuration file: `configured.py ddp|fsdp|zero FILE`.

With `by_hand` in that file, it changes its settings itself at that step. With `edit`, it replaces the file in step 2.
"""

import json
import os
import sys
import time
from pathlib import Path

settings = json.loads(Path(sys.argv[2]).read_text())
decay = float(os.environ.get("DECAY", "0"))

import torch  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.distributed.optim import ZeroRedundancyOptimizer  # noqa: E402

import keepstep  # noqa: E402

run = keepstep.init()
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
model = fully_shard(model) if sys.argv[1] == "fsdp" else torch.nn.parallel.DistributedDataParallel(model)
options = {"lr": settings["lr"], "weight_decay": decay}
if sys.argv[1] == "zero":
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, **options)
else:
    optimizer = torch.optim.AdamW(model.parameters(), **options)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
values, own = {"target": settings["target"], "steps": 0}, {"shift": settings["target"] + run.rank}
run.protect(model=model, optimizer=optimizer, scheduler=scheduler, values=values, per_rank={"own": own})
for step in run.steps(until=settings.get("steps", 26)):
    with step:
        if step.number == settings.get("by_hand"):
            group = optimizer.param_groups[0]
            group.update(lr=group["lr"] / 4, weight_decay=0.5)
            values["target"], own["shift"] = 2, 2 + run.rank
        if step.number == 2 and run.live and "edit" in settings and run.rank == 0:
            Path(sys.argv[2]).write_text(json.dumps(settings["edit"]))
        time.sleep(0.05)  # so that few saves are skipped
        loss = (model(torch.rand(3, 4) + own["shift"]) - values["target"]).square().mean()
        run.report(loss=loss.item())
        loss.backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        values["steps"] += 1
