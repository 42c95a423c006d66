"""`keepstep doctor --gpu`, run as a user runs it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from keepstep.platforms.gpu_sharing import LIMITS
from keepstep.tools.doctor.gpu.gpu_plan import CHECKS, GpuTestPlan
from tests.cuda import hardware
from tests.cuda.lane import Lane
from tests.cuda.stub import build, peer_faults
from tests.integration.slurm import missing, slurm
from tests.schedulers.slurm.submitted import ENDED, Submitted
from tests.support.doctor_archive import archived_files
from tests.support.needs import skip_or_fail
from tests.support.waiting import wait_until

LIMIT_S = 2400  # all ranks share the test machine's cores
COMMAND = ("doctor", "--gpu", "--json", "--state-mb", "1")
RELEASED_CHECKS = (
    *("kill", "hang", "migration", "nccl abort", "summation order", "state transfer", "bit-exact"),
    *(
        "step overhead",
        "extra memory",
        "transparent step overhead",
        "transparent extra memory",
        "transparent kill",
    ),
)
WITH_WORKLOAD = """
from keepstep.cli.main import main
from keepstep.tools.doctor.gpu import gpu_runs, gpu_schedule
gpu_runs.WORKLOAD = "tests.cuda.scripts.{name}_doctor_workload"
{changes}
main()
"""
ONLY_FSDP = """
gpu_runs.COLLECTIVES_S = 0.1
parts_of = gpu_schedule.parts_of
gpu_schedule.parts_of = lambda plan: [
    part for part in parts_of(plan) if part.job in ("unprotected", "unprotected-sharded", "fsdp")
]
"""
# These warn on a machine with few CPUs, or whose Xids cannot be read.
NODE_CHECKS = ("allocation", "error sources", "gpu errors")
TIMED_CHECKS = ("step overhead", "after recovery", "small collectives")

pytestmark = pytest.mark.timeout(LIMIT_S + 120)


def doctor(
    folder: Path,
    gpus: int,
    *options: str,
    program: tuple[str, str] = ("-m", "keepstep"),
    limit_s: int = LIMIT_S,
    **env: str,
) -> subprocess.CompletedProcess[str]:
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3").split(",")[:gpus]
    if len(visible) < gpus:
        pytest.skip(f"needs {gpus} GPUs")
    return subprocess.run(
        [sys.executable, *program, *COMMAND, *options, f"--time-limit={limit_s}"],
        env=os.environ | env | {"CUDA_VISIBLE_DEVICES": ",".join(visible)},
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )


def with_workload(name: str, changes: str = "") -> tuple[str, str]:
    return "-c", WITH_WORKLOAD.format(name=name, changes=changes)


def with_peer_faults(folder: Path) -> dict[str, str]:
    """Return the variables with which a death during a transfer gives the peers error 226 and Xids."""
    path = build.prepend("PYTHONPATH", peer_faults.NVML_MOCK)
    return peer_faults.switch_on(folder / "faults") | {"PYTHONPATH": path}


def checks_of(done: subprocess.CompletedProcess[str]) -> dict[str, dict[str, str]]:
    return {check["name"]: check for check in json.loads(done.stdout)["checks"]}


def assert_passed(report: dict[str, Any], untested: tuple[str, ...], names: Sequence[str] = CHECKS) -> None:
    assert sorted(check["name"] for check in report["checks"]) == sorted(("gpus", *NODE_CHECKS, *names))
    for check in report["checks"]:
        if check["name"].endswith(TIMED_CHECKS) and "step overhead" in names:
            assert check["outcome"] != "failed" and " ms" in check["found"], check
        elif check["name"] in NODE_CHECKS:
            assert check["outcome"] != "failed", check
        else:
            assert check["outcome"] == ("warning" if check["name"] in untested else "ok"), check


@pytest.mark.parametrize(("gpus", "untested"), [(4, ()), (2, ("summation order",))])
def test_all_checks(lane: Lane, tmp_path: Path, gpus: int, untested: tuple[str, ...]) -> None:
    # Either setting of the user's own job would break the test's jobs.
    (tmp_path / "keepstep.toml").write_text('[run]\nmode = "observe"\n')
    faults = with_peer_faults(tmp_path) if hardware.uses_stub() else {}
    done = doctor(tmp_path, gpus, KEEPSTEP_SLOTS="1", **faults)
    assert done.returncode == 0, done.stdout + done.stderr
    assert not peer_faults.read_faults(tmp_path / "faults")
    report = json.loads(done.stdout)
    assert_passed(report, untested, (*CHECKS, "shared gpu") if gpus == 2 else CHECKS)
    assert set(RELEASED_CHECKS) <= set(CHECKS)
    files = archived_files(Path(report["archive"]).parent)
    assert json.loads(files["hsdp.results/hsdp-after.1.json"])["shards"] == gpus // 2
    assert "rebuilt_from_mirrors" in files["fsdp.ledger.jsonl"]
    assert "restarted_in_place" in files["graph.ledger.jsonl"]
    assert all(
        report["figures"][key] > 0
        for key in ("transfer_bytes_per_s", "step_s", "unprotected_step_s", "transparent_step_s")
    )
    assert "hang: rank 0" in done.stderr
    assert_has_default_settings(files)
    assert jobs_that_share(files) == ({"migration"} if gpus == 2 else set())
    assert 1 < report["figures"]["fsdp_mirrored_bytes"] / report["figures"]["fsdp_gradient_bytes"] < 4


def jobs_that_share(files: dict[str, str]) -> set[str]:
    return {
        name.partition(".")[0]
        for name, text in files.items()
        if name.endswith(".console.txt") and LIMITS in text
    }


def test_one_gpu_runs_all_recoveries(lane: Lane, tmp_path: Path) -> None:
    done = doctor(tmp_path, 1)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    names = GpuTestPlan(nodes=1, gpus_per_node=1).checks
    assert {"transparent kill", "mirror", "hsdp kill", "hang", "migration", "bit-exact"} <= set(names)
    assert_passed(report, ("shared gpu",), (*names, "shared gpu"))
    assert not [name for name in report["figures"] if name.endswith(("step_s", "_per_s", "driver_bytes"))]
    files = archived_files(Path(report["archive"]).parent)
    assert LIMITS in checks_of(done)["shared gpu"]["found"] and LIMITS in files["results.json"]
    assert json.loads(files["hsdp.results/hsdp-after.3.json"])["shards"] == 2
    assert_has_default_settings(files)


def assert_has_default_settings(files: dict[str, str]) -> None:
    for layout in ("fsdp", "hsdp", "graph"):
        for job, queues in ((layout, None), (f"{layout}-one-queue", "1")):
            variables = json.loads(files[f"{job}.results/{layout}-after.0.json"])["variables"]
            assert variables.get("CUDA_DEVICE_MAX_CONNECTIONS") == queues
            assert f"node-0/after-{job}/gpus.txt" in files


def test_kill_during_a_transfer_stops_the_test_after_its_recovery(stub: Lane, tmp_path: Path) -> None:
    done = doctor(
        tmp_path, 2, "--kill", "wait=no", program=with_workload("gapless"), **with_peer_faults(tmp_path)
    )
    checks = checks_of(done)
    assert done.returncode == 1 and "the kills come during transfers" in done.stderr
    assert checks["gpu errors"]["outcome"] == "failed"
    assert all(
        name in checks["gpu errors"]["found"] for name in ("Xid 145 on gpu0", "a CUDA error over NVLink")
    )
    assert checks["transparent kill"]["outcome"] == "ok", checks["transparent kill"]
    assert "because of the fabric error" in checks["fsdp kill"]["found"]

    files = archived_files(tmp_path / "keepstep-runs")
    jobs = {name.partition(".")[0] for name in files if name.endswith(".console.txt")}
    assert jobs == {"unprotected", "transparent"}
    assert '"nvml"' in files["transparent.ledger.jsonl"]  # the job's own health source


def test_failed_pin_fails_the_mirror_check(stub: Lane, tmp_path: Path) -> None:
    done = doctor(tmp_path, 2, program=with_workload("unpinnable", ONLY_FSDP))
    checks = checks_of(done)
    failed = [name for name, check in checks.items() if check["outcome"] == "failed"]
    assert (done.returncode, failed) == (1, ["fsdp extra memory", "mirror"]), done.stdout
    assert "cudaHostRegister returned error 2" in checks["mirror"]["found"]


def test_no_gpu_fails_with_an_archive(lane: Lane, tmp_path: Path) -> None:
    done = doctor(tmp_path, 0)
    [check] = json.loads(done.stdout)["checks"]
    assert (done.returncode, done.stderr) == (1, "")
    assert check["found"].startswith("found 0 visible NVIDIA GPU")
    assert check["found"] in archived_files(tmp_path / "keepstep-runs")["results.json"]


def test_broken_nccl_is_reported_before_any_fault(stub: Lane, tmp_path: Path) -> None:
    done = doctor(tmp_path, 2, CUDA_STUB_DIR=str(tmp_path / "missing"))
    check = checks_of(done)["unprotected run"]
    assert (done.returncode, check["outcome"]) == (1, "failed")
    assert "NCCL" in check["found"]


def test_stuck_gpu_fails_with_the_stacks_of_both_ranks(stub: Lane, tmp_path: Path) -> None:
    # A preforked worker would be no descendant of torchrun.
    done = doctor(tmp_path, 2, program=with_workload("stuck"), limit_s=300, TEST_PREFORK_SOCKET="")
    checks = checks_of(done)
    check = checks["unprotected run"]
    assert (done.returncode, check["outcome"]) == (1, "failed") and "hangs" in check["found"]
    assert all(checks[name]["found"].startswith("not run") for name in CHECKS)
    stacks = archived_files(tmp_path / "keepstep-runs")["unprotected.node-0.stacks.txt"]
    assert stacks.count("in train_unmodified") == 2, stacks


@pytest.mark.root
def test_two_nodes_under_slurm(stub: Lane, tmp_path: Path) -> None:
    if reason := missing():
        skip_or_fail("slurmctld", reason)
    # Both nodes are this machine, and NCCL rejects two ranks on one GPU.
    prolog = tmp_path / "prolog"
    prolog.write_text('#!/bin/sh\necho "export CUDA_VISIBLE_DEVICES=$SLURM_NODEID"\n')
    prolog.chmod(0o755)
    with slurm(tmp_path / "slurm", f"TaskProlog={prolog}\n") as lab:
        options = ("--nodes=2", "--gpus-per-node=1", "--sbatch=--cpus-per-task=2")
        command = ("keepstep", *COMMAND, f"--time-limit={LIMIT_S}")
        job = Submitted.start(lab, tmp_path / "job", *options, *command, TEST_PREFORK_SOCKET="")
        wait_until(lambda: job.field("JobState") in ENDED, LIMIT_S, "the end", poll_s=2, details=job.output)
        assert job.field("JobState") == "COMPLETED", job.output()
    files = archived_files(job.folder / "keepstep-runs")
    assert_passed(json.loads(files["results.json"]), untested=("migration", "summation order"))
    assert {"node-1/versions.json", "fsdp.node-1.console.txt", "node-1/after-fsdp/gpus.txt"} <= set(files)
