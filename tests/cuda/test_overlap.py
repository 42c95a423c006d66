"""A healthy step does not block the host before its commit barrier, and copies little from the device."""

from __future__ import annotations

import sys

import pytest
import torch
from torch import nn

import keepstep
from tests.cuda.lane import WITHOUT_NVLINK, Lane, command_line
from tests.cuda.scripts import train
from tests.cuda.stub import control

pytestmark = pytest.mark.timeout(300)

FIRST_STEP, STEPS = 11, 14  # DDP synchronizes in its first ten steps


def counted_steps() -> None:
    run = keepstep.init("auto")
    torch.manual_seed(0)
    net = nn.Sequential(*(train.Block(norm=True) for _ in range(2))).to(run.device)
    model, compute = train.LAYOUTS[sys.argv[-1]](net, False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False)
    run.protect(model=model, optimizer=optimizer)
    copies = 0
    for step in run.steps(until=STEPS):
        control.configure(collective_ms=30 * (step.number >= FIRST_STEP))
        with step:
            with control.count() as computing:
                compute(torch.randn(train.BATCH, train.WIDTH, device=run.device))
            with control.count() as commit:
                optimizer.step()
            optimizer.zero_grad()
        earlier_copies, copies = copies, control.totals()["host_copies"]
        if step.number >= FIRST_STEP:
            assert computing.nccl_operations and computing.host_waits == computing.synchronizations == 0, (
                computing
            )
            assert commit.host_waits <= 1 and commit.synchronizations <= 1, commit
            assert copies - earlier_copies <= 2, copies - earlier_copies


@pytest.mark.parametrize(("layout", "ranks"), [("ddp", 2), ("hsdp", 4), ("tp", 4)])
def test_host_waits_and_copies(stub: Lane, layout: str, ranks: int) -> None:
    job = stub.run([*command_line(counted_steps), layout], ranks=ranks, env=WITHOUT_NVLINK)
    assert job.status == 0, job.output
