"""The profile's model-aware script."""

import workload

import keepstep

run = keepstep.init(workload.BACKEND)
model, optimizer, scores = workload.build()
run.protect(model=model, optimizer=optimizer, per_rank={"scores": scores})
for step in run.steps(until=workload.STEPS):
    with step.aside():
        workload.validate(model, step.number, scores)
    with step:
        workload.train_step(model, optimizer)
workload.print_digest(model)
