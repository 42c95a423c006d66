"""Asserts that a `DeepSpeedCPUAdam` whose attributes are restored computes what an untracked one does."""

import random

import torch
from deepspeed.ops.adam import DeepSpeedCPUAdam

from keepstep.transparent.integrations import catalog


def update(optimizer, step, betas, scale):
    [group] = optimizer.param_groups
    [weight] = group["params"]
    group["betas"], weight.grad = betas, torch.linspace(1, 2, 8)
    optimizer.state[weight] = {"step": step - 1, "exp_avg": torch.ones(8), "exp_avg_sq": torch.ones(8)}
    weight.zero_()
    optimizer.step(grad_scale=scale)
    return weight.tolist()


untracked = DeepSpeedCPUAdam([torch.zeros(8)])
catalog.install()
active, spare = DeepSpeedCPUAdam([torch.zeros(8)]), DeepSpeedCPUAdam([torch.zeros(8)])
random.seed(0)
step, betas = 1, (0.9, 0.999)
for _ in range(5000):
    call = step, betas, random.choice([1.0, 0.5])
    assert update(active, *call) == update(untracked, *call), call
    [step] = random.choices([step + 1, step, random.randint(1, 50)], [70, 29, 1])
    if random.random() < 0.02:
        betas = random.choice([(0.9, 0.999), (0.9 + 1e-12, 0.999), (0.95, 0.99)])
    if random.random() < 0.1:
        vars(spare).update({name: value for name, value in vars(active).items() if type(value) is tuple})
        active, spare = spare, active
