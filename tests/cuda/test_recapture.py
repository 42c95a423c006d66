"""torchtitan's wrappers capture their graphs again after each recovery, and no rank replays a warm-up's graph."""

from __future__ import annotations

import dataclasses
import json
import signal
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from keepstep.transparent import sandbox
from keepstep.transparent.collectives.graphs import FAKED
from tests.cuda.lane import Lane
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
        "replicas", "--keep-gradients", "--steps=18", environment={"CUDA_DEVICE_MAX_CONNECTIONS": "1"}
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
    arguments = ("replicas", "--steps=24")
    faults = ["rank=1,step=8,at=after_gate", "rank=1,step=16,kind=nan"]
    job = wrapped(
        *arguments, options=["--on-nan", "retry"], environment={"KEEPSTEP_FAULTS": json.dumps(faults)}
    )
    outcome = run_protected(tmp_path / "protected", job, [])
    assert_continues(shared_baseline(tmp_path / "baseline", wrapped(*arguments)), outcome)
    kill, nan = outcome.incidents
    assert "restarted_in_place" not in kill, outcome.describe()
    assert "did not recur" in nan["reason"]


def test_graphed_update_trains_unprotected(tmp_path: Path) -> None:
    job = wrapped("fsdp", "--graphed-update", "--steps=6", spares=0)
    outcome = run_protected(tmp_path / "protected", job, [])
    assert outcome.exit_code == 0, outcome.describe()
    assert outcome.files() == shared_baseline(tmp_path / "baseline", job).files()
    assert "turn off optim.enable_accelerator_graph" in outcome.describe()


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
