"""`stoppable.py` in model-aware mode."""

from stoppable import EPOCHS, build, print_digest, train_step

import keepstep

run = keepstep.init()
model, optimizer, loader = build()
run.protect(model=model, optimizer=optimizer)
for step in run.steps(loader, epochs=EPOCHS):
    with step:
        train_step(model, optimizer, step.batch)
print_digest(model)
