"""A job that cannot be protected uses its GPU as under torchrun."""

from __future__ import annotations

import dataclasses
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from tests.cuda.stub import control
from tests.cuda.test_transparent_costs import start_ddp
from tests.transparent.harness import JobDescription, assert_equivalent, run_protected, shared_baseline
from tests.transparent.step_costs import assert_no_bookkeeping, own_calls, step_costs

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("stub")]

GRAPH = JobDescription(
    "loses_protection.py", ["graph", "--device", "cuda", "--sharded"], spares=0, volatile=["costs-*"]
)
ONE_RANK = dataclasses.replace(GRAPH, arguments=["symmetric-memory", "--device", "cuda"], nodes=2)
SLACK_BYTES = 16 << 10  # a gradient shard has 514 KiB


@pytest.mark.parametrize("job", [GRAPH, ONE_RANK], ids=["graph-fsdp", "one-rank-ddp"])
def test_step_costs_the_gpu_what_it_does_under_torchrun(tmp_path, job):
    baseline = shared_baseline(tmp_path / "baseline", job)
    outcome = run_protected(tmp_path / "job", job)
    assert_equivalent(baseline, outcome)
    for expected, costs in zip(step_costs(baseline), step_costs(outcome), strict=True):
        assert_no_bookkeeping(costs)
        for counter in ("synchronizations", "host_copies", "kernels", "nccl_operations"):
            assert costs["gpu"][counter] == expected["gpu"][counter], counter
        assert costs["allocated_bytes"] <= expected["allocated_bytes"] + SLACK_BYTES


def test_advised_flag_avoids_the_remaining_cost(tmp_path):
    baseline = shared_baseline(tmp_path / "baseline", GRAPH)
    outcome = run_protected(tmp_path / "job", dataclasses.replace(GRAPH, options=["--no-transparent"]))
    for expected, costs in zip(step_costs(baseline), step_costs(outcome), strict=True):
        assert not own_calls(costs)
        assert (costs["group"], costs["variables"]) == (expected["group"], expected["variables"])


def capture_the_update() -> None:
    model, optimizer = start_ddp()
    for _ in range(4):
        model(torch.ones(4, device="cuda")).sum().backward()
        optimizer.step()
    assert type(open) is not type(len)
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        optimizer.step()
    assert type(open) is type(len) and "add_" not in vars(torch.Tensor)


def test_hooks_are_removed_although_no_commit_point_follows_a_captured_update(stub):
    job = stub.run(capture_the_update)
    assert job.status == 0 and "is captured in a CUDA graph" in job.output, job.output


def lose_a_collective() -> None:
    model, optimizer = start_ddp()
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        dist.all_reduce(torch.ones(1, device="cuda"))
    for step in range(6):
        if step == 4:
            dist.distributed_c10d._set_pg_timeout(timedelta(seconds=5))
            control.lose_next_collective()
        model(torch.ones(4, device="cuda")).sum().backward()
        optimizer.step()
    print("trained to the end")


def test_collective_that_never_ends_still_ends_the_job(stub):
    job = stub.run(lose_a_collective, timeout_s=200)
    assert job.status != 0 and "trained to the end" not in job.output, job.output
    assert "protection is off" in job.output, job.output
