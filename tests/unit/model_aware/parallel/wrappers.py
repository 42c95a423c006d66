"""One of two gloo processes that train a wrapped model with injected exceptions, for test_resets.py.

usage: wrappers.py RANK FOLDER JOBS
"""

from __future__ import annotations

import ast
import contextlib
import sys
import traceback
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

WIDTH, LAYERS, STEPS = 24, 4, 8


class InjectedError(RuntimeError):
    """Simulates an exception from user code during a step."""


class Fault(torch.autograd.Function):
    armed: tuple[str, int] | None = None

    @staticmethod
    def forward(ctx, x, place):
        ctx.place = place
        if Fault.armed == ("forward", place):
            raise InjectedError("forward")
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        if Fault.armed == ("backward", ctx.place):
            raise InjectedError("backward")
        return gradient, None


class Layer(nn.Module):
    def __init__(self, place):
        super().__init__()
        self.linear, self.place = nn.Linear(WIDTH, WIDTH), place

    def forward(self, x):
        return torch.relu(self.linear(Fault.apply(x, self.place)))


def build(kind, size):
    """Return the unwrapped and the wrapped model."""
    torch.manual_seed(0)
    model = nn.Sequential(*(Layer(place) for place in range(LAYERS)))
    if kind.startswith("ddp"):
        options = {"static_graph": "static" in kind, "find_unused_parameters": "unused" in kind}
        return model, DistributedDataParallel(model, bucket_cap_mb=0.003, **options)
    mesh = (
        init_device_mesh("cpu", (size // 2, 2), mesh_dim_names=("replicate", "shard"))
        if "hsdp" in kind
        else None
    )
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
    options = {"mesh": mesh} | ({"mp_policy": policy} if "bf16" in kind else {})
    for layer in model:
        fully_shard(layer, **options)
    return model, fully_shard(model, **options)


def local(tensor):
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def batch(step, rank, micro=0):
    return torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(step * 100 + micro * 10 + rank))


def train(kind, rank, size, faults, reset):
    """Return the losses and final parameters. `faults` maps a step to the (phase, layer, micro-batch) that
    fails once.
    """
    model, wrapped = build(kind, size)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    micros = 3 if "accumulate" in kind else 1

    def forward_backward(step, fault=None):
        total = 0.0
        for micro in range(micros):
            Fault.armed = fault[:2] if fault and fault[2] == micro else None
            last = micro == micros - 1
            context = contextlib.nullcontext()
            if kind.startswith("ddp"):
                context = context if last else wrapped.no_sync()
            else:
                wrapped.set_requires_gradient_sync(last)
            with context:
                loss = wrapped(batch(step, rank, micro)).float().pow(2).mean()
                loss.backward()
            total += loss.item()
        return total

    losses = []
    for step in range(STEPS):
        if step in faults:
            with contextlib.suppress(RuntimeError):
                forward_backward(step, faults[step])
            Fault.armed = None
            for parameter in model.parameters():
                parameter.grad = None
            if reset:
                # All collectives of the interrupted step must finish before any rank resets.
                dist.barrier()
                from keepstep.model_aware.parallel import resets

                resets.reset([wrapped])
                resets.reset([wrapped])
                for parameter in model.parameters():
                    parameter.grad = None
        losses.append(forward_backward(step))
        optimizer.step()
        optimizer.zero_grad()
    return losses, [local(parameter).detach().clone() for parameter in model.parameters()]


def serve(rank, size, path, work, *arguments):
    """Join the process group, run `work` and save its result to a file."""
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo",
        store=dist.FileStore(f"{path}/store", size),
        rank=rank,
        world_size=size,
        timeout=timedelta(seconds=30),
    )
    try:
        torch.save(work(rank, size, *arguments), f"{path}/{rank}.pt")
        dist.barrier()
    except BaseException:
        traceback.print_exc()
        sys.stderr.flush()
        raise
    dist.destroy_process_group()


def train_both_ways(rank, size, jobs):
    """For each job (kind, faults, reset), return the baseline run and the run with exceptions."""
    return [
        (train(kind, rank, size, {}, False), train(kind, rank, size, faults, reset))
        for kind, faults, reset in jobs
    ]


if __name__ == "__main__":
    serve(int(sys.argv[1]), 2, sys.argv[2], train_both_ways, ast.literal_eval(sys.argv[3]))
