"""The campaign's model-aware script."""

import torch
import workload

import keepstep

torch.set_num_threads(1)
options = workload.arguments()
run = keepstep.init()
model, optimizer, scheduler, loader = workload.build(options.parallel)
losses = {"total": 0.0}
run.protect(model=model, optimizer=optimizer, scheduler=scheduler, per_rank={"losses": losses})
for step in run.steps(loader, epochs=workload.EPOCHS):
    if run.live:
        workload.record(options.folder, step.number, optimizer, losses["total"])
        if not workload.may_run(options.folder, step.number):
            break
    with step as (samples,):
        losses["total"] += workload.backward(model, samples)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
