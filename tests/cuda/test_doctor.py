"""`keepstep doctor --gpu`, run as a user runs it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cuda.lane import Lane


def doctor(folder: Path, gpus: int, **env: str) -> subprocess.CompletedProcess[str]:
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3").split(",")[:gpus]
    return subprocess.run(
        [sys.executable, "-m", "keepstep", "doctor", "--gpu", "--json", "--state-mb", "1"],
        env=os.environ | env | {"CUDA_VISIBLE_DEVICES": ",".join(visible)},
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("gpus", "untested"), [(4, ()), (2, ("migration", "summation order"))])
def test_all_checks(lane: Lane, tmp_path: Path, gpus: int, untested: tuple[str, ...]) -> None:
    # Either setting of the user's own job would break the test's jobs.
    (tmp_path / "keepstep.toml").write_text('[run]\nmode = "observe"\n')
    done = doctor(tmp_path, gpus, KEEPSTEP_SLOTS="1")
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    outcomes = {check["name"]: check["outcome"] for check in report["checks"]}
    del outcomes["step overhead"], outcomes["transparent step overhead"]  # depend on speed
    names = (
        "gpus",
        "kill",
        "hang",
        "migration",
        "nccl abort",
        "summation order",
        "state transfer",
        "bit-exact",
        "extra memory",
        "transparent extra memory",
        "transparent kill",
    )
    assert outcomes == {name: "warning" if name in untested else "ok" for name in names}, done.stdout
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
    assert not (tmp_path / "keepstep-runs").exists()


def test_broken_nccl_is_reported_before_any_fault(stub: Lane, tmp_path: Path) -> None:
    done = doctor(tmp_path, 2, CUDA_STUB_DIR=str(tmp_path / "missing"))
    check = json.loads(done.stdout)["checks"][-1]
    assert (done.returncode, check["name"], check["outcome"]) == (1, "unprotected run", "failed")
    assert "NCCL" in check["found"]
