"""Train workload.py as an unmodified script."""

import torch.distributed as dist
import workload

dist.init_process_group(workload.BACKEND)
model, optimizer, group = workload.build()
for _ in range(workload.STEPS):
    workload.update(model, optimizer, group)
workload.save(model)
dist.destroy_process_group()
