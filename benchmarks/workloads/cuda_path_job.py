"""The worker of cuda_path.py: `cuda_path_job.py LAYOUT STEPS`. Reports the stub's counters for each previous step."""

from __future__ import annotations

import sys

import torch

import keepstep
from tests.cuda.scripts.train import BATCH, LAYOUTS, WIDTH, Block
from tests.cuda.stub import control

DEPTH = 4
WARM_UP_STEPS = 11  # DDP synchronizes in its first ten steps
LATENCY_MS = 20  # a wait is counted only if the collective is still running


def train(layout: str, steps: int) -> None:
    run = keepstep.init(backend="auto")
    torch.manual_seed(0)
    net = torch.nn.Sequential(*(Block(norm=layout == "ddp") for _ in range(DEPTH))).to(run.device)
    model, forward_backward = LAYOUTS[layout](net, False)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    run.protect(model=model, optimizer=optimizer)

    start = before_commit = control.totals()
    for step in run.steps(until=WARM_UP_STEPS + steps + 1):
        if step.number == WARM_UP_STEPS:
            control.configure(collective_ms=LATENCY_MS)
        previous, start = start, control.totals()
        with step:
            if step.number > WARM_UP_STEPS:
                run.report(
                    host_waits=before_commit["host_waits"] - previous["host_waits"],
                    host_copies=start["host_copies"] - previous["host_copies"],
                    synchronizations=start["synchronizations"] - previous["synchronizations"],
                    nccl_operations=start["nccl_operations"] - previous["nccl_operations"],
                )
            forward_backward(torch.randn(BATCH, WIDTH, device=run.device))
            before_commit = control.totals()
            optimizer.step()
            optimizer.zero_grad()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    train(sys.argv[1], int(sys.argv[2]))
