"""Scripts that choose their GPUs in other ways than by LOCAL_RANK."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

import keepstep
from keepstep.transparent.drill.outcome import LOG_NAME
from tests.cuda.lane import WITHOUT_NVLINK, Lane
from tests.integration import jobs
from tests.integration.nodes import Cluster, permit
from tests.integration.paused_job import PausedJob, paused_job

pytestmark = pytest.mark.timeout(500)

SCRIPT = str(Path(__file__).parent / "scripts" / "chosen_gpu.py")


def gpus_in(log: Path) -> set[tuple[int, int]]:
    """Return each rank of a log with each GPU on which it had a context."""
    lines = re.findall(r"rank (\d) uses \[(.*)\]", log.read_text())
    return {(int(rank), int(gpu)) for rank, gpus in lines for gpu in gpus.split(",")}


def gpus_by_rank(*run_dirs: Path) -> dict[int, list[int]]:
    """Return the GPUs of each rank's workers, in the order of their starts."""
    found: dict[int, list[int]] = {}
    logs = [log for run_dir in run_dirs for log in run_dir.glob("logs/worker-*.stdout")]
    for log in sorted(logs, key=lambda log: log.name):
        for rank, gpu in sorted(gpus_in(log)):
            found.setdefault(rank, []).append(gpu)
    return found


def train_until(job: PausedJob, condition: Callable[[], object], what: str) -> None:
    """Permit steps ever more slowly, so as not to finish first."""
    due_s = 0.0
    pause_s = 0.3

    def is_met(status: dict) -> object:
        nonlocal due_s, pause_s
        if time.monotonic() >= due_s:
            permit(job.permit.parent, int(job.permit.read_text()) + 1)
            pause_s *= 1.15
            due_s = time.monotonic() + pause_s
        return condition()

    job.wait_for(is_met, what)


@pytest.mark.parametrize(
    ("flags", "env", "expected"),
    [
        pytest.param(("--select", "[2, 3][local]"), {}, {0: [2, 2], 1: [3]}, id="list"),
        pytest.param(
            ("--select", "local + 1"), {"CUDA_VISIBLE_DEVICES": "4,5,6,7"}, {0: [5, 5], 1: [6]}, id="offset"
        ),
        pytest.param(("--show", "'5,3'"), {}, {0: [5, 5], 1: [3]}, id="own-list"),
        pytest.param(("--show", "str(local + 4)", "--select", "0"), {}, {0: [4, 4], 1: [5]}, id="own-gpu"),
        pytest.param((), {"CUDA_VISIBLE_DEVICES": "6,7"}, {0: [6, 6], 1: [7]}, id="all-in-use"),
    ],
)
def test_rank_restarts_on_its_gpu_if_no_other_is_allowed(stub: Lane, flags, env, expected) -> None:
    faults = ["rank=0,step=7,at=backward"]
    job = stub.run((SCRIPT, *flags), spares=1, faults=faults, env=env, options=("--max-restarts", "0"))
    jobs.assert_identical(stub.baseline((SCRIPT,), 2), job)
    assert [incident["resolution"] for incident in job.ledger("incident_closed")] == ["rebuilt"]
    assert gpus_by_rank(job.run_dir) == expected
    assert job.output.count("some slots get no spare") == 1


@pytest.mark.parametrize(
    ("flags", "slot_gpus"),
    [
        pytest.param(("--select", "[1, 0][local]"), (1, 0, 2), id="reversed"),
        pytest.param(("--show", "'5,3,6'"), (5, 3, 6), id="own-list"),
    ],
)
def test_drill_replacement_and_migration_use_free_gpus(stub: Lane, tmp_path: Path, flags, slot_gpus) -> None:
    first, second, spare = slot_gpus
    with paused_job(tmp_path, (SCRIPT, *flags), ranks=2) as job:
        job.ready("warm")
        drill_log = job.run_dir / "logs" / LOG_NAME
        drilled: set[tuple[int, int]] = set()
        train_until(job, lambda: drilled.update(gpus_in(drill_log)) or drilled, "a drill")
        assert {gpu for _, gpu in drilled} == {spare}

        os.kill(job.worker(0), signal.SIGKILL)
        train_until(job, lambda: job.ledger("incident_closed"), "the recovery")
        job.ready("warm")
        report = ("--gpu", str(second), "--kind", "nhc", "--severity", "critical")
        jobs.keepstep("health", "report", "--dir", str(job.run_dir / "health" / "node0"), *report)
        train_until(job, lambda: len(job.ledger("incident_closed")) == 2, "the migration")
        permit(tmp_path, 1000)
        finished = job.finish()
    assert finished.status == 0, finished.output
    assert finished.reports.finals[1].digest == stub.baseline((SCRIPT,), 2).reports.finals[1].digest
    assert [incident["resolution"] for incident in finished.ledger("incident_closed")] == ["rebuilt", "moved"]
    assert gpus_by_rank(job.run_dir) == {0: [first, spare], 1: [second, first]}


@pytest.mark.parametrize(
    ("select", "expected"),
    [("rank % torch.cuda.device_count()", {0: [0], 1: [3, 4]}), ("local + 1", {0: [1], 1: [3, 5]})],
    ids=["modulo", "offset"],
)
def test_rank_takes_an_allowed_gpu_of_another_node(stub: Lane, tmp_path: Path, select, expected) -> None:
    permit(tmp_path, 8)
    command = (SCRIPT, "--select", select, "--permit", str(tmp_path / "permit"))
    with Cluster(tmp_path, command, ranks_per_node=1, spares=1, environment=jobs.environment()) as job:
        for name, gpus in (("node0", "0,1"), ("node1", "2,3"), ("spare0", "4,5")):
            job.add(name, slots=1, spare=name == "spare0", prefix=("env", f"CUDA_VISIBLE_DEVICES={gpus}"))
        job.wait_for_spares(["warm"], 180)
        job.wait_until(lambda: job.status()["step"] >= 7, 180, "the first steps")
        report = ("--node", "node1", "--gpu", "0", "--kind", "xid", "--code", "95", "--severity", "critical")
        jobs.keepstep("health", "report", "--run", str(job.run.path), *report)
        job.wait_until(lambda: job.ledger("incident"), 60, "the incident")
        permit(tmp_path, 1000)
        assert job.wait_for_exit() == 0, job.last_output()
        assert [incident["steps_lost"] for incident in job.ledger("incident_closed")] == [0]
        assert gpus_by_rank(*(node.run_dir for node in job.nodes.values())) == expected


def test_survivor_restarts_in_place_on_its_gpu(stub: Lane) -> None:
    program = (SCRIPT, "--sharded", "--select", "[3, 2][local]")
    job = stub.run(
        program, spares=1, faults=["rank=0,step=20,at=backward"], env={"KEEPSTEP_SHARD_LOG_BYTES": "0"}
    )
    [incident] = job.ledger("incident_closed")
    assert job.status == 0 and incident["restarted_in_place"] == [1], job.output
    assert gpus_by_rank(job.run_dir) == {0: [3, 3], 1: [2, 2]}


def test_restart_of_all_ranks_keeps_the_layout(stub: Lane) -> None:
    faults = [f"rank={rank},step=7,at=backward" for rank in range(2)]
    job = stub.run(
        (SCRIPT, "--show", "'5,3'"),
        spares=1,
        faults=faults,
        options=("--max-restarts", "1"),
        env=WITHOUT_NVLINK,
    )
    assert job.status == 0 and "restarting all ranks" in job.output, job.output
    assert gpus_by_rank(job.run_dir) == {0: [5, 5], 1: [3, 3]}
    assert sum(note["about"] == "gpus" for note in job.ledger("note")) == 1


def test_replacement_that_selects_another_gpu_gives_up_its_rank(stub: Lane) -> None:
    select = "local + (2 if int(os.environ['KEEPSTEP_WORKER']) < 2 else 4)"
    job = stub.run((SCRIPT, "--select", select), faults=["rank=0,step=7,at=backward"], timeout_s=300)
    assert job.status != 0 and "has selected GPU 4, but its slot has GPU 2" in job.output, job.output


def select_another_gpu() -> None:
    run = keepstep.init(backend="gloo")
    torch.cuda.set_device(3)
    model = torch.nn.Linear(1, 1).cuda()
    optimizer = torch.optim.SGD(model.parameters())
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=1):
        with step:
            optimizer.step()


def test_model_aware_script_is_warned_of_a_gpu_that_is_not_its_slots(stub: Lane) -> None:
    job = stub.run(select_another_gpu, ranks=1)
    assert job.status == 0 and "this worker's slot has cuda:0" in job.worker_log(), job.output
