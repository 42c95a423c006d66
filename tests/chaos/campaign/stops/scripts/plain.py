"""The profile's unmodified script. Under torchrun, it is the baseline of both modes."""

import torch.distributed as dist
import workload

dist.init_process_group(workload.BACKEND)
model, optimizer, scores = workload.build()
for step in range(workload.STEPS):
    workload.validate(model, step, scores)
    workload.train_step(model, optimizer)
workload.print_digest(model)
dist.barrier()
dist.destroy_process_group()
