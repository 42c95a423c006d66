"""Buffers reach the commit barrier's record within the barrier's one wait, and are never stale."""

from __future__ import annotations

import sys
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn

import keepstep
from keepstep.model_aware.state.recorder import StateRecorder, decode_record
from tests.cuda.lane import WITHOUT_NVLINK, Lane, command_line
from tests.cuda.scripts import train
from tests.cuda.stub import control

pytestmark = pytest.mark.timeout(300)

FIRST_STEP = 11  # DDP synchronizes in its first ten steps
COMPARISON_STEP = 25


def counted_steps() -> None:
    case = sys.argv[-1]
    run = keepstep.init("auto")
    torch.manual_seed(0)
    model, compute = train.ddp(nn.Sequential(train.Block(norm=True)).to(run.device), False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False)
    others: dict[str, Any] = {}
    if case == "unwrapped":
        others["teacher"] = nn.Linear(2, 2).to(run.device).requires_grad_(False)
    elif case == "per_rank":
        others["per_rank"] = {"total": torch.zeros(3, device=run.device)}
    run.protect(model=model, optimizer=optimizer, **others)
    copies = 0
    for step in run.steps(until=FIRST_STEP + 2 if case == "per_rank" else COMPARISON_STEP + 1):
        with step:
            compute(torch.randn(train.BATCH, train.WIDTH, device=run.device))
            control.configure(copy_ms=30 * (step.number == FIRST_STEP))
            with control.count() as commit:
                optimizer.step()
            optimizer.zero_grad()
        earlier_copies, copies = copies, control.totals()["host_copies"]
        if step.number >= FIRST_STEP:
            assert copies - earlier_copies == 2, (step.number, copies - earlier_copies)
            if case != "per_rank":  # the barrier polls an event, which is a wait but not a synchronization
                assert commit.host_waits <= 1 and commit.synchronizations == 0, commit


@pytest.mark.parametrize("case", ["buffers", "unwrapped", "per_rank"])
def test_waits_and_copies_including_a_replica_comparison(stub: Lane, case: str) -> None:
    job = stub.run([*command_line(counted_steps), case], env=WITHOUT_NVLINK)
    assert job.status == 0, job.output


def checked_records() -> None:
    run = keepstep.init("auto")
    model = nn.Linear(2, 2).to(run.device)
    model.register_buffer("total", torch.zeros(4, device=run.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0, foreach=False)
    run.protect(model=model, optimizer=optimizer)
    write_barrier, payloads = StateRecorder.write_barrier, []

    def spy(recorder: StateRecorder, step: int, *args: Any) -> None:
        if step == 6:  # as a `state_dict` method could, after the copy has started
            model.total.add_(1)
        elif step == 7:
            model.total = model.total + 1
        write_barrier(recorder, step, *args)
        payloads.append(recorder.payload)

    StateRecorder.write_barrier = spy
    for step in run.steps(until=9):
        with step:
            control.configure(collective_ms=40, copy_ms=40)
            model.total.add_(1)
            dist.all_reduce(model.total, async_op=True)  # only the barrier waits for it
            optimizer.step()
            [recorded] = decode_record(payloads[-1])["buffers"].values()
            assert recorded.tolist() == model.total.tolist(), step.number


def test_record_holds_the_final_buffers_despite_slow_copies_and_collectives(stub: Lane) -> None:
    job = stub.run(checked_records)
    assert job.status == 0, job.output
