"""Prepares its data in the pools of `datasets`, and computes each step's target in those of joblib and billiard."""

import billiard
import datasets
import joblib
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
rows = datasets.Dataset.from_dict({"x": list(range(32))})
rows = rows.map(lambda row: {"y": row["x"] / 32}, num_proc=2)
rows = rows.filter(lambda row: row["x"] > 1, num_proc=2)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.001)
pool = billiard.Pool(1)
steps = []
for step, value in enumerate(list(rows["y"])):
    steps.append(step % 2)
    parts = joblib.Parallel(2)(joblib.delayed(sum)(steps, start) for start in range(2))
    (model(torch.tensor([value])) - pool.apply(sum, (parts,))).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
pool.terminate()
