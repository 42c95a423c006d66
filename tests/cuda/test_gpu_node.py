"""What a node's real driver adds to a failure: faults of peers, late Xids, kernel files, and memory that is freed late."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
import torch

import keepstep
from keepstep.agent.workers.process import GROUP_DEADLINE_S
from keepstep.ledger.incidents import read_incidents
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader
from tests.cuda.lane import Lane
from tests.cuda.stub import build, peer_faults
from tests.cuda.test_failures import FAULTY, die, once, train
from tests.integration import jobs
from tests.support.slow_exit import fork_slow_child
from tests.transparent.harness import (
    JobDescription,
    Kill,
    assert_continues,
    check,
    run_baseline,
    run_protected,
)

pytestmark = pytest.mark.timeout(300)

SCRIPTS = Path(__file__).parent / "scripts"
PEER_FAULT = SCRIPTS / "peer_fault.py"
RANKS = 3
MEMORY_BYTES = 1 << 30


def with_peer_faults(folder: Path) -> dict[str, str]:
    return peer_faults.switch_on(folder) | {"PYTHONPATH": build.prepend("PYTHONPATH", peer_faults.NVML_MOCK)}


def assert_only_the_kill_is_blamed(run_dir: Path, faults: Path) -> None:
    assert {fault.cause for fault in peer_faults.read_faults(faults)} == {"signal"}
    [incident] = read_incidents(run_dir)
    assert (incident["cause"], incident["rank"], incident["steps_lost"]) == ("death", RANKS - 1, 0)
    # A peer of a sharded job may restart in place before it has met the error.
    followers = [victim["rank"] for victim in incident["victims"] if victim["may_follow_peer"]]
    assert sorted([*followers, *incident.get("restarted_in_place", ())]) == [0, 1], incident

    notes = [entry.value() for entry in LedgerReader(RunDirectory(run_dir).ledger).entries()]
    counted = [(note["worker"], note["avoid"]) for note in notes if note.get("about") == "slot_failure"]
    assert counted in ([], [(RANKS - 1, False)])
    decisions = [note for note in notes if note.get("about") == "policy" and note["signal"]["kind"] == "xid"]
    assert {note["signal"]["code"] for note in decisions} == {94, 137, 145}  # 108 shares the cooldown of 137
    assert {note["did"] for note in decisions} == {"alert"}

    report = json.loads(jobs.keepstep("guarantee", "report", "--json", str(run_dir)))
    assert [failure["cause"] for failure in report["incidents"]] == ["host"]


@pytest.mark.parametrize("parallel", ["ddp", "fsdp"])
def test_kill_in_a_transfer_blames_no_gpu(stub: Lane, tmp_path: Path, parallel: str) -> None:
    arguments = ["transparent", parallel]
    baseline = run_baseline(tmp_path / "baseline", JobDescription(PEER_FAULT, arguments, ranks=RANKS))
    job = JobDescription(
        PEER_FAULT,
        arguments,
        ranks=RANKS,
        options=["--sources", "nvml"],
        environment=with_peer_faults(tmp_path / "faults"),
    )
    outcome = run_protected(tmp_path / "protected", job, [])
    assert_continues(baseline, outcome)
    assert_only_the_kill_is_blamed(outcome.run_dir, tmp_path / "faults")


@pytest.mark.parametrize("parallel", ["ddp", "fsdp"])
def test_kill_in_a_transfer_blames_no_gpu_in_model_aware_mode(
    stub: Lane, tmp_path: Path, parallel: str
) -> None:
    job = stub.assert_recovers(
        [str(PEER_FAULT), "model-aware", parallel],
        ranks=RANKS,
        options=["--sources", "nvml"],
        env=with_peer_faults(tmp_path / "faults"),
        timeout_s=200,
    )
    assert_only_the_kill_is_blamed(job.run_dir, tmp_path / "faults")


def test_driver_loads_the_kernel_that_a_warm_up_has_compiled(stub: Lane, tmp_path: Path) -> None:
    check(tmp_path, JobDescription(SCRIPTS / "loads_kernel.py"), [Kill(4)])


def die_with_a_slow_child() -> None:
    run = keepstep.init(backend="cpu:gloo,cuda:nccl")
    ballast = torch.empty(int(0.6 * MEMORY_BYTES), dtype=torch.uint8, device=run.device)

    def hook(place: str, step: int) -> None:
        if (place, step, run.rank) == ("step", 5, 1) and once("died"):
            fork_slow_child(float(os.environ["TEST_EXIT_S"]))
            os._exit(1) if "TEST_EXITS" in os.environ else die()

    train(run, hook)
    del ballast


@pytest.mark.parametrize("variables", [{}, {"TEST_EXITS": "1"}], ids=["killed", "exited"])
def test_successor_starts_once_the_children_have_freed_the_gpu(stub: Lane, variables: dict[str, str]) -> None:
    limits = {"CUDA_STUB_MEMORY_BYTES": str(MEMORY_BYTES), "TEST_EXIT_S": str(GROUP_DEADLINE_S - 2)}
    job = stub.assert_recovers(die_with_a_slow_child, spares=0, env=FAULTY | limits | variables)
    [incident] = job.ledger("incident_closed")
    assert len(incident["victims"]) == 1 and incident["replacements"] == {"1": 2}, job.output
    assert "survive SIGKILL" not in job.output


def test_children_that_outlast_the_deadline_are_reported(stub: Lane) -> None:
    job = stub.assert_recovers(
        die_with_a_slow_child, spares=0, env=FAULTY | {"TEST_EXIT_S": str(GROUP_DEADLINE_S + 3)}
    )
    assert "worker 1 has left processes that survive SIGKILL" in job.output
