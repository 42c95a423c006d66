"""A job of doctor_cost.py: the script of `keepstep doctor --gpu` with a narrow model, timed like `queued_job.py`."""

from __future__ import annotations

import itertools
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import keepstep
from benchmarks.workloads.queued_job import StepRecorder, hide_mirror
from keepstep.model_aware.doctor_workload import mlp

WIDTH = 520  # Keepstep treats models under 4 MiB differently


def main(address: str, layout: str, mode: str, turn_steps: int) -> None:
    recorder = StepRecorder(address, turn_steps, stall_s=0.0)
    if mode != "torchrun":
        hide_mirror(recorder.clock)
    if mode == "aware":
        run = keepstep.init()
    else:
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    blocks = mlp(WIDTH)
    for block in blocks:
        block.register_forward_hook(recorder.after_forward)
    model: nn.Module = blocks
    if layout == "ddp":
        model = nn.parallel.DistributedDataParallel(blocks)
    else:
        mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
        for module in (*blocks, blocks):
            fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)

    def train() -> None:
        samples = torch.randn(2, WIDTH)
        loss = nn.functional.mse_loss(model(samples), samples.abs())
        loss.backward()
        recorder.end_step(loss.item())
        recorder.update(optimizer)
        optimizer.zero_grad()

    if mode == "aware":
        run.protect(model=model, optimizer=optimizer)
        for step in run.steps(until=sys.maxsize):
            with step:
                train()
    else:
        for _ in itertools.count():
            train()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4]))
