"""CUDA errors, NCCL errors, hangs, aborted collectives and failures during communicator setup."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn

import keepstep
from keepstep.worker.groups import store
from keepstep.worker.groups.backend_names import NcclRequest
from keepstep.worker.groups.cuda_group import NcclGroup
from tests.cuda.lane import Lane
from tests.integration.jobs import FinishedJob

pytestmark = pytest.mark.timeout(300)

DDP = "--parallel ddp --norm --steps 20"
HSDP = "--parallel hsdp --bf16 --symmetric --steps 20"
FAULTY = {"TEST_FAULTY": "1"}  # the baseline of a function runs without it


def replaced_ranks(job: FinishedJob) -> list[int]:
    return [rank for rank, lines in sorted(job.reports.lines.items()) if lines[0].worker != lines[-1].worker]


def once(name: str) -> bool:
    """Return True for the first caller in a fault-injected job."""
    marker = Path(os.environ["KEEPSTEP_RUN_DIR"], name)
    if "TEST_FAULTY" not in os.environ or marker.exists():
        return False
    marker.touch()
    return True


def die(*_: Any) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def train(run: keepstep.Run, hook: Callable[[str, int], None]) -> None:
    """Train with DDP and a constant buffer, calling `hook` in each aside and each step."""
    torch.manual_seed(0)
    net = nn.Linear(4, 4)
    net.register_buffer("scale", torch.full((4,), 0.5))
    model = nn.parallel.DistributedDataParallel(net.to(run.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=14):
        with step.aside():
            if run.live:
                hook("aside", step.number)
        with step:
            if run.live:
                hook("step", step.number)
            loss = (model(torch.randn(4, device=run.device)) * net.scale).square().sum()
            loss.backward()
            run.report(loss=loss.item())
            optimizer.step()
            optimizer.zero_grad()


def test_cuda_error_replaces_the_worker_but_nccl_error_does_not(stub: Lane) -> None:
    """With `abort_waits`, aborting one communicator after another would deadlock."""
    faults = ["--inject", "cuda_error_in_collective:1:5", "--inject", "nccl_error:2:12"]
    switches = ["--stub", '{"collective_ms": 10, "abort_waits": true}']
    job = stub.assert_recovers(
        HSDP,
        ranks=4,
        extra=[*faults, *switches],
        options=["--timeouts", "members=45s"],  # less than the watchdog's default sleep after an error
        env={"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"},
    )
    assert replaced_ranks(job) == [1]
    assert len(job.ledger("incident_closed")) == 2
    assert "ECC error" in job.output and "TimeoutError" not in job.worker_log()
    assert "TORCH_NCCL_ASYNC_ERROR_HANDLING=1 is overridden with 0" in job.worker_log()


def test_device_assert_is_retried_like_an_exception_of_the_script(stub: Lane) -> None:
    job = stub.assert_recovers(DDP, extra=["--inject", "device_assert:1:5"])
    assert [incident["cause"] for incident in job.ledger("incident_closed")] == ["exception"]


@pytest.mark.parametrize(
    ("abort_waits", "message"), [("false", "is still busy"), ("true", "aborting NCCL took")]
)
def test_stuck_kernel_is_found_by_the_abort_after_another_failure(
    stub: Lane, abort_waits: str, message: str
) -> None:
    job = stub.assert_recovers(
        DDP,
        extra=[
            "--inject",
            "stuck_kernel:1:12",
            "--inject",
            "nccl_error:0:12",
            "--stub",
            f'{{"spin": true, "abort_waits": {abort_waits}}}',
        ],
        options=["--timeouts", "abort=3s"],
    )
    assert replaced_ranks(job) == [1]
    assert message in job.output + job.worker_log()
    assert "hardware error" not in job.output
    assert "Exception in thread" not in job.worker_log()  # DDP's futures must not be completed twice


def slow_rank_then_stuck_collective() -> None:
    store.DEFAULT_TIMEOUT_S = 3.0
    run = keepstep.init("auto")
    unused = dist.new_group()

    def hook(place: str, step: int) -> None:
        if place != "step" or step not in (4, 5, 8):
            return
        if run.rank == 0 and step < 8 and once(f"slow-{step}"):  # before and after the communicator exists
            until_s = time.monotonic() + 5
            while time.monotonic() < until_s:
                pass
        mismatched = run.rank == 0 and step == 8 and once("stuck")
        dist.all_reduce(torch.ones(1 + mismatched, device=run.device), group=unused)

    train(run, hook)


def test_stuck_collective_is_retried_but_a_slow_rank_is_awaited(stub: Lane) -> None:
    options = ["--hang-timeout", "2s", "--timeouts", "communicator=3s"]
    job = stub.assert_recovers(slow_rank_then_stuck_collective, env=FAULTY, options=options, spares=0)
    assert replaced_ranks(job) == []
    assert {line.step: line.generation for line in job.reports.lines[1]} == {
        n: int(n >= 8) for n in range(14)
    }


def aborted_collectives() -> None:
    run, enqueue = keepstep.init("auto"), NcclGroup._enqueue

    def corrupting_enqueue(group: NcclGroup, call: Any) -> Any:
        """An aborted NCCL kernel can write anything to its output; the stub writes nothing."""
        if call.name == "broadcast" and run.rank == 1:
            call.arguments[0][0].data.fill_(-1)
        return enqueue(group, call)

    def hook(place: str, step: int) -> None:
        NcclGroup._enqueue = corrupting_enqueue

        def die_at(*position: Any) -> None:
            if run.rank == 0 and (place, step) == position and once(f"died-{step}"):
                time.sleep(0.5)  # the survivor enters the next collective
                die()

        die_at("aside", 4)
        die_at("step", 7)
        dtype = torch.int64 if place == "step" else torch.float32
        received = torch.full((1,), -1 if run.rank else 3, dtype=dtype, device=run.device)
        dist.broadcast(received, src=0)
        if received.item() != 3:
            once("used-invalid-data")
        die_at("step", 10)  # DDP broadcasts its buffer next

    train(run, hook)


def test_aborted_collectives_never_deliver_invalid_data(lane: Lane) -> None:
    job = lane.assert_recovers(aborted_collectives, env=FAULTY)
    assert len(job.ledger("incident_closed")) == 3 and replaced_ranks(job) == [0]
    assert not (job.run_dir / "used-invalid-data").exists()
    assert "Traceback" not in job.worker_log()


def replacements_die_during_setup() -> None:
    run = keepstep.init("auto")

    @run.on_promote
    def fail_again(rank: int) -> None:
        if once("before-setup"):
            time.sleep(0.5)
            die()
        if not once("survives") and once("inside-setup"):
            NcclGroup._enqueue = lambda *_: die(time.sleep(0.5))

    train(run, lambda place, step: None)


def test_second_failure_during_communicator_setup(lane: Lane) -> None:
    options = ["--timeouts", "communicator=8s"]
    job = lane.assert_recovers(
        replacements_die_during_setup,
        "rank=1,step=5,at=backward",
        "rank=1,step=9,at=backward",
        env=FAULTY,
        options=options,
    )
    assert (job.run_dir / "inside-setup").exists()
    # Only the rewritten backend ends a launch that waits for a lost peer. With the earlier one, the survivor restarts.
    restarted = [] if NcclRequest().selects_nccl2 else [0]
    assert job.ledger("incident_closed")[-1].get("restarted_in_place", []) == restarted, job.output
    assert replaced_ranks(job) == [*restarted, 1]
