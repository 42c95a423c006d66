"""Training that depends on every kind of per-rank state: a rollout, generators, a prefetched batch and modules."""

import argparse
import copy
import random
import time
from pathlib import Path

import numpy as np
import torch
from torch.nn.parallel import DistributedDataParallel

import keepstep

parser = argparse.ArgumentParser()
parser.add_argument("--rollout-mib", type=int, default=12)
parser.add_argument("--steps", type=int, default=80)
parser.add_argument("--permit", type=Path, help="pause at the step whose number is in this file")
arguments = parser.parse_args()

run = keepstep.init()
torch.manual_seed(0)
net = torch.nn.Linear(8, 8)
model = DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

torch.manual_seed(1 + run.rank)
batches = [torch.randn(4, 8) for _ in range(5)]
prefetched = {"next": batches[0]}
rollout = {}
generators = [
    torch.Generator().manual_seed(run.rank),
    random.Random(run.rank),
    np.random.default_rng(run.rank),
    np.random.RandomState(run.rank),
]
average = copy.deepcopy(net).requires_grad_(False)
critic = torch.nn.Sequential(torch.nn.Linear(8, 2), torch.nn.BatchNorm1d(2))
critic_optimizer = torch.optim.Adam(critic.parameters(), lr=0.01)
per_rank = {
    "prefetched": prefetched,
    "generators": generators,
    "critic": critic,
    "critic_optimizer": critic_optimizer,
    "rollout": rollout,
}
if run.rank == 0:
    per_rank["average"] = average
run.protect(model=model, optimizer=optimizer, per_rank=per_rank)

for step in run.steps(until=arguments.steps):
    deadline_s = time.monotonic() + 120
    while arguments.permit and run.live and int(arguments.permit.read_text() or 0) <= step.number:
        assert time.monotonic() < deadline_s, "the test did not permit the next step"
        time.sleep(0.01)
    with step.aside():
        if step.number % 10 == 0:
            rollout["states"] = torch.rand(arguments.rollout_mib << 17)
            rollout["rewards"] = generators[2].random(arguments.rollout_mib << 16)
    with step:
        x, prefetched["next"] = prefetched["next"], batches[(step.number + 1) % len(batches)]
        noise = torch.rand((), generator=generators[0]).item() + sum(one.random() for one in generators[1:])
        rollout["states"].data[-step.number] += 100 * noise  # neither write changes a version counter
        rollout["rewards"][step.number] += noise
        value = (critic(x) - noise).square().mean()
        value.backward()
        loss = (model(x) - x.sin() * noise).square().mean()
        loss.backward()
        run.report(
            loss=loss.item(),
            value=value.item() + critic[1].running_mean.sum().item(),
            average=average.weight.sum().item(),
            rollout=rollout["states"].sum().item() + float(rollout["rewards"].sum()),
        )
        for one in (optimizer, critic_optimizer):
            one.step()
            one.zero_grad()
        if run.rank == 0:
            average.weight.lerp_(net.weight.detach(), 0.1)
