"""Small jobs with patterns from real training scripts. Each pattern affects the losses."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from train import pause

import keepstep

WIDTH, STEPS = 16, 72
FIRST_LOST = 9  # the step of the first kill in test_script_patterns.py


def steps(loader: Any = None) -> Iterator[Any]:
    for step in run.steps(loader, until=STEPS):
        if arguments.permit is not None and run.live:
            pause(arguments.permit, step.number)
        yield step


def mlp() -> nn.Sequential:
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.1), nn.Tanh(), nn.Linear(WIDTH, WIDTH))


def samples(index: int) -> Tensor:
    return torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(index * run.world_size + run.rank))


def backward(output: Tensor) -> None:
    loss = (output - 1).square().mean()
    loss.backward()
    run.report(loss=loss.item())


class StatefulModule(nn.Module):
    """A module with random layer order, a call counter, a growing cache and a buffer that changes late."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(mlp() for _ in range(4))
        self.calls = 0
        self.register_buffer("cache", torch.ones(1), persistent=False)
        self.register_buffer("drift", torch.zeros(1))

    def forward(self, x: Tensor, number: int) -> Tensor:
        self.calls += 1
        if number // 4 >= len(self.cache):
            self.cache = torch.arange(number // 4 + 1.0)
        if number >= FIRST_LOST:
            self.drift += 0.1
        for index in torch.randperm(len(self.layers)):
            x = self.layers[index](x)
        return x + self.cache[-1] + self.drift + 1 / self.calls

    def get_extra_state(self) -> int:
        return self.calls

    def set_extra_state(self, state: int) -> None:
        self.calls = state


def modules() -> None:
    """Train a stateful module on two batches per step from `step.index`. Disable one dropout midway."""
    model = DistributedDataParallel(StatefulModule())
    optimizer = torch.optim.AdamW(model.parameters())
    run.protect(model=model, optimizer=optimizer)
    for step in steps():
        if step.number == 4:
            model.module.layers[0].eval()
        with step:
            backward(model(samples(step.index), step.number))
            if step.micro == 1:
                optimizer.step()
                optimizer.zero_grad()


def gradients() -> None:
    """Zero gradients in place in DDP's buckets, and accumulate them over four steps for a second optimizer."""
    net = mlp()
    model = DistributedDataParallel(net, gradient_as_bucket_view=True)
    fast, slow = torch.optim.AdamW(net[0].parameters()), torch.optim.SGD(net[3].parameters(), lr=0.1)
    run.protect(model=model, fast=fast, slow=slow)
    for step in steps():
        with step:
            backward(model(samples(step.index)))
            for optimizer in (fast, slow) if step.number % 4 == 3 else (fast,):
                optimizer.step()
                optimizer.zero_grad(set_to_none=False)


def turns() -> None:
    """Alternate between two models, as in a GAN. The second is never used during warm-up."""
    models = [DistributedDataParallel(mlp()) for _ in range(2)]
    optimizers = [torch.optim.AdamW(model.parameters()) for model in models]
    run.protect(models=models, optimizers=optimizers)
    for step in steps():
        turn = step.number % 3 // 2
        with step:
            backward(models[turn](samples(step.number)))
            optimizers[turn].step()
            optimizers[turn].zero_grad()


@contextlib.contextmanager
def halved(model: nn.Module) -> Iterator[None]:
    """Change the weights temporarily, as when swapping in a moving average."""
    for parameter in model.parameters():
        parameter.data.mul_(0.5)
    try:
        yield
    finally:
        for parameter in model.parameters():
            parameter.data.mul_(2)


def loaders() -> None:
    """Evaluate with a separate sampler and weights, and train on batch objects that are modified in place."""
    net, data, seen = mlp(), torch.randn(48, WIDTH), {"error": 0.0}
    model = DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters())
    run.protect(model=model, optimizer=optimizer, seen=seen)
    held_out = DataLoader(data, 8, sampler=DistributedSampler(data, shuffle=False))
    sampler = DistributedSampler(data)
    loader = DataLoader(
        data, 4, sampler=sampler, collate_fn=lambda rows: SimpleNamespace(x=torch.stack(rows))
    )
    for step in steps(loader):
        with step.aside(), torch.no_grad(), halved(net):
            error = sum(net(batch).square().mean() for batch in held_out)
            dist.all_reduce(error)
            seen["error"] = error.item()
        with step as batch:
            batch.x = batch.x + seen["error"]
            backward(model(batch.x))
            optimizer.step()
            optimizer.zero_grad()


def compiled() -> None:
    """Compile the DDP wrapper, so that torch.compile sees the process groups."""
    model = torch.compile(DistributedDataParallel(mlp()), backend="aot_eager")
    optimizer = torch.optim.AdamW(model.parameters())
    run.protect(model=model, optimizer=optimizer)
    for step in steps():
        with step:
            backward(model(samples(step.number)))
            optimizer.step()
            optimizer.zero_grad()


def sharded() -> None:
    """Use HSDP with an early evaluation, a state dict at step 0, a teacher and a late-unfrozen layer."""
    from torch.distributed.checkpoint.state_dict import get_state_dict
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    model, teacher = fully_shard(mlp(), mesh=mesh), fully_shard(mlp().requires_grad_(False), mesh=mesh)
    model[0].requires_grad_(False)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    with torch.no_grad():
        model(samples(0))
    run.protect(model=model, teacher=teacher, optimizer=optimizer)
    for step in steps():
        with step.aside():
            if step.number == 0:
                get_state_dict(model, optimizer)
            if step.number == 4:
                model[0].requires_grad_(True)
        with step:
            backward(model(teacher(samples(step.number))))
            optimizer.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("pattern")
    parser.add_argument("--permit", type=Path)
    arguments = parser.parse_args()
    run = keepstep.init(symmetric=True)
    torch.manual_seed(0)
    globals()[arguments.pattern]()
    run.finish(lambda: print("saved the model", flush=True))
    run.finish(lambda: print("closed the tracker", flush=True))
