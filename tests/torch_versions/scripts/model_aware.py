"""Train workload.py in model-aware mode."""

import workload

import keepstep

run = keepstep.init(workload.BACKEND)
model, optimizer, group = workload.build()
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until=workload.STEPS):
    with step:
        workload.update(model, optimizer, group)
workload.save(model)
