"""`keepstep doctor --gpu`, run as a user runs it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from keepstep.tools.doctor.gpu.gpu_runs import CHECKS
from tests.cuda.lane import Lane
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
WITH_STUCK_GPU = """
from keepstep.cli.main import main
from keepstep.tools.doctor.gpu import gpu_runs
gpu_runs.WORKLOAD = "tests.cuda.scripts.stuck_doctor_workload"
main()
"""

pytestmark = pytest.mark.timeout(LIMIT_S + 120)


def doctor(
    folder: Path,
    gpus: int,
    *,
    program: tuple[str, str] = ("-m", "keepstep"),
    limit_s: int = LIMIT_S,
    **env: str,
) -> subprocess.CompletedProcess[str]:
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3").split(",")[:gpus]
    return subprocess.run(
        [sys.executable, *program, *COMMAND, f"--time-limit={limit_s}"],
        env=os.environ | env | {"CUDA_VISIBLE_DEVICES": ",".join(visible)},
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )


def assert_passed(report: dict[str, Any], untested: tuple[str, ...]) -> None:
    assert sorted(check["name"] for check in report["checks"]) == sorted(("gpus", *CHECKS))
    for check in report["checks"]:
        if check["name"].endswith(
            ("step overhead", "after recovery", "small collectives")
        ):  # depend on speed
            assert check["outcome"] != "failed" and " ms" in check["found"], check
        else:
            assert check["outcome"] == ("warning" if check["name"] in untested else "ok"), check


@pytest.mark.parametrize(("gpus", "untested"), [(4, ()), (2, ("migration", "summation order"))])
def test_all_checks(lane: Lane, tmp_path: Path, gpus: int, untested: tuple[str, ...]) -> None:
    # Either setting of the user's own job would break the test's jobs.
    (tmp_path / "keepstep.toml").write_text('[run]\nmode = "observe"\n')
    done = doctor(tmp_path, gpus, KEEPSTEP_SLOTS="1")
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert_passed(report, untested)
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


@pytest.mark.parametrize("gpus", [0, 1])
def test_too_few_gpus(lane: Lane, tmp_path: Path, gpus: int) -> None:
    done = doctor(tmp_path, gpus)
    [check] = json.loads(done.stdout)["checks"]
    assert (done.returncode, done.stderr) == (1, "")
    assert check["found"].startswith(f"found {gpus} visible NVIDIA GPU")
    assert check["found"] in archived_files(tmp_path / "keepstep-runs")["results.json"]


def test_broken_nccl_is_reported_before_any_fault(stub: Lane, tmp_path: Path) -> None:
    done = doctor(tmp_path, 2, CUDA_STUB_DIR=str(tmp_path / "missing"))
    check = json.loads(done.stdout)["checks"][1]
    assert (done.returncode, check["name"], check["outcome"]) == (1, "unprotected run", "failed")
    assert "NCCL" in check["found"]


def test_stuck_gpu_fails_with_the_stacks_of_both_ranks(stub: Lane, tmp_path: Path) -> None:
    # A preforked worker would be no descendant of torchrun.
    done = doctor(tmp_path, 2, program=("-c", WITH_STUCK_GPU), limit_s=300, TEST_PREFORK_SOCKET="")
    _, check, *others = json.loads(done.stdout)["checks"]
    assert (done.returncode, check["outcome"]) == (1, "failed") and "hangs" in check["found"]
    assert others and all(other["found"].startswith("not run") for other in others)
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
    assert {"node-1/versions.json", "fsdp.node-1.console.txt"} <= set(files)
