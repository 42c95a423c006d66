"""torchtitan's wrappers capture their graphs again after each recovery, and no rank replays a warm-up's graph."""

from __future__ import annotations

import dataclasses
import importlib
import json
import os
import signal
import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch
import torch.distributed as dist

from keepstep.transparent import recapture, sandbox
from keepstep.transparent.collectives.graphs import FAKED
from keepstep.transparent.tensors.serving import gradients
from tests.cuda.lane import WITHOUT_NVLINK, Lane
from tests.cuda.stub.build import prepend
from tests.cuda.test_transparent_costs import start_ddp
from tests.transparent.harness import (
    JobDescription,
    Kill,
    Outcome,
    Stop,
    assert_continues,
    check,
    run_protected,
    shared_baseline,
)
from tests.transparent.harness.checks import recovery_faults
from tests.transparent.harness.drills import Drills, drill_results
from tests.transparent.harness.life_cycle import MIGRATION
from tests.transparent.harness.restarts import count_in_logs

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900), pytest.mark.usefixtures("stub")]

PACKAGES = Path(sys.prefix).with_name("titan") / "site-packages"
SCRIPT = Path(__file__).parent / "scripts" / "titan_wrapper.py"
LARGE = "--rows=20000"  # too many gradients to copy at each step, so they are watched


@pytest.fixture(autouse=True)
def packages(baselines: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (PACKAGES / "torchtitan").exists(), f"{PACKAGES} has no torchtitan: run `make titan`"
    monkeypatch.setenv("PYTHONPATH", prepend("PYTHONPATH", PACKAGES))


def wrapped(*arguments: str, **fields: object) -> JobDescription:
    preload = ("torch.distributed.fsdp", "torch.nn.attention.flex_attention", "torch._dynamo")
    return JobDescription(
        SCRIPT, arguments, preload=preload, unverified="CUDA graph", timeout_s=500, **fields
    )


def steps_at(outcome: Outcome, place: str) -> set[int]:
    return {seen.step for seen in outcome.announcements if seen.place == place}


def test_shards_survive_kills_around_their_captures(tmp_path: Path) -> None:
    plan = [
        Kill(3, at="capturing"),
        Kill(5, at="capturing", by=1, ranks=(0,)),
        Drills(step=12),
        Kill(23, at="before"),  # the survivor waits in its replay
    ]
    outcome = check(tmp_path, wrapped("fsdp"), plan)
    assert {note["result"] for note in drill_results(outcome.run_dir)} == {"restore_only"}
    last_kill = outcome.kills[-1].step
    assert max(steps_at(outcome, "eager")) == last_kill + 3 < max(steps_at(outcome, "capturing"))


def test_replica_aborts_behind_its_replay_to_stash_its_tensors(tmp_path: Path) -> None:
    job = wrapped(
        "replicas",
        "--keep-gradients",
        "--steps=18",
        LARGE,
        environment={"CUDA_DEVICE_MAX_CONNECTIONS": "1"} | WITHOUT_NVLINK,
    )
    outcome = check(tmp_path, job, [Kill(8, at="before"), Kill(10, at="eager", ranks=(0,))])
    assert count_in_logs(outcome, "NCCL is aborted before it is read"), outcome.describe()


def test_graphs_follow_a_resume_and_a_migration(tmp_path: Path) -> None:
    baseline = shared_baseline(tmp_path / "baseline", wrapped("fsdp"))
    job = wrapped("fsdp", checkpoints=tmp_path / "checkpoints")
    first = run_protected(tmp_path / "first", job, [Stop(8, number=signal.SIGTERM)])
    resumed = run_protected(tmp_path / "resumed", job, [dataclasses.replace(MIGRATION, step=15)], after=first)
    assert_continues(baseline, first, resumed)
    assert not list(recovery_faults(resumed))
    [migration] = resumed.incidents
    assert migration["resolution"] == "moved" and "restarted_in_place" not in migration


def test_replicas_survive_a_failure_at_the_barrier_and_a_nan(tmp_path: Path) -> None:
    arguments = ("replicas", "--steps=24", LARGE)
    faults = ["rank=1,step=8,at=after_gate,wait=no", "rank=1,step=16,kind=nan"]
    job = wrapped(
        *arguments, options=["--on-nan", "retry"], environment={"KEEPSTEP_FAULTS": json.dumps(faults)}
    )
    outcome = run_protected(tmp_path / "protected", job, [])
    assert_continues(shared_baseline(tmp_path / "baseline", wrapped(*arguments)), outcome)
    kill, nan = outcome.incidents
    assert "restarted_in_place" not in kill, outcome.describe()
    assert "did not recur" in nan["reason"]
    assert "losses equal on 2" in outcome.describe()  # those of a replay and of its eager repetition


def test_all_ranks_restart_after_a_hang_in_a_replay(tmp_path: Path) -> None:
    arguments = ("fsdp", "--steps=12")
    job = wrapped(
        *arguments, spares=0, options=["--timeouts", "stall=3"], environment={"TEST_HANG": "worker 1, step 9"}
    )
    outcome = run_protected(tmp_path / "protected", job, [])
    assert_continues(shared_baseline(tmp_path / "baseline", wrapped(*arguments)), outcome)
    [incident] = outcome.incidents
    assert "all its members have entered it" in incident["reason"]
    assert sorted(incident["restarted_in_place"]) == [0, 1]


def start_with_torchtitan() -> ModuleType:
    sys.path.insert(0, str(PACKAGES))  # a preforked worker ignores PYTHONPATH
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    return importlib.import_module("torchtitan.distributed.accelerator_graph")


def update_in_a_graph() -> None:
    graphs = start_with_torchtitan()
    weight = torch.nn.Parameter(torch.zeros(1, device="cuda"))
    optimizer = torch.optim.SGD([weight], lr=1)

    def update() -> None:
        weight.grad = torch.ones_like(weight)
        dist.all_reduce(weight.grad)
        optimizer.step()

    graphed = graphs.wrap_with_accelerator_graph(update, num_warmup_iterations=2)
    for _ in range(5):
        graphed()
    assert weight.item() == -10


def test_graphed_update_trains_unprotected(stub: Lane) -> None:
    job = stub.run(update_in_a_graph)
    assert job.status == 0 and "turn off optim.enable_accelerator_graph" in job.output, job.output


def recapture_in_a_full_gpu() -> None:
    """The activations take more than half of the GPU. At the end, a wrapped function captures a graph of its own."""
    graphs = start_with_torchtitan()
    weight = torch.nn.Parameter(torch.zeros(5 << 18, device="cuda"))
    optimizer = torch.optim.SGD([weight], lr=1)

    def backward() -> None:
        weight.sum().backward()
        torch.empty(150 << 20, dtype=torch.uint8, device="cuda")
        dist.all_reduce(weight.grad)

    def capture_another() -> None:
        with torch.cuda.graph(torch.cuda.CUDAGraph()):
            dist.broadcast(weight.data, 0)

    train = graphs.wrap_fwd_bwd_with_accelerator_graph(backward, parameters=[weight], num_warmup_iterations=1)
    for step in range(8):
        recapture._graphs.issuer.recoveries += step == 4
        optimizer.zero_grad()
        train()
        weight.grad.mul_(0.5)
        optimizer.step()
    assert weight[0].item() == -8
    assert [owner.needed for owner in gradients._owners] == [set()], "the gradients are copied in each step"
    graphs.wrap_with_accelerator_graph(capture_another, num_warmup_iterations=1)()
    optimizer.step()


def test_recapture_needs_no_memory_and_covers_no_other_graph(stub: Lane) -> None:
    job = stub.run(recapture_in_a_full_gpu, env={"CUDA_STUB_MEMORY_BYTES": str(256 << 20)})
    assert job.status == 0 and "broadcast: it is captured in a CUDA graph" in job.output, job.output


def replay_a_warm_ups_graph() -> None:
    """Only a warm-up captures, as with an unknown wrapper whose count of eager calls no snapshot reaches."""
    model, optimizer = start_ddp()
    value = torch.ones(4, device="cuda")
    if sandbox.active():
        sys.hidden_graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(sys.hidden_graph):
            dist.all_reduce(value)
    for _ in range(10):
        sys.hidden_graph.replay() if hasattr(sys, "hidden_graph") else dist.all_reduce(value)
        model(value).sum().backward()
        optimizer.step()


def test_rank_never_replays_faked_collectives(stub: Lane) -> None:
    job = stub.run(replay_a_warm_ups_graph, spares=1, faults=["rank=1,step=6,at=backward"])
    assert job.status != 0 and FAKED in job.output, job.output
