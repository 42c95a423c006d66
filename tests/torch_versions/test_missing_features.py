"""A PyTorch that lacks a private API loses only the feature that needs it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.jobs import SCRIPT, FinishedJob, assert_identical, run_job

pytestmark = pytest.mark.usefixtures("prefork")

REMOVE_APIS = """
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard import _fsdp_common
del FSDPModule.reset_iter_state, _fsdp_common.DDPMeshInfo
"""


def run_without_apis(folder: Path, arguments: list[str], *faults: str) -> FinishedJob:
    """The fork server removes the APIs before it imports Keepstep, so it cannot be the shared one."""
    (folder / "remove_apis.py").write_text(REMOVE_APIS)
    path = f"{folder}:{SCRIPT.parents[3]}"
    env = {"PYTHONPATH": path, "KEEPSTEP_PRELOAD": "remove_apis", "TEST_PREFORK_SOCKET": ""}
    return run_job(folder / "run", arguments, ranks=2, spares=1, faults=faults, env=env)


def test_ddp_recovers_with_a_warm_spare(tmp_path: Path) -> None:
    arguments = ["--parallel", "ddp", "--symmetric", "--until", "8"]
    job = run_without_apis(tmp_path, arguments, "rank=0,step=5,at=backward")
    assert_identical(run_job(tmp_path / "baseline", arguments, ranks=2), job)
    assert [incident["steps_lost"] for incident in job.ledger("incident_closed")] == [0]
    assert "spares stay warm" in job.output and "DDPMeshInfo is missing" in job.output
    assert "cannot become rank" not in job.output


def test_fsdp_trains_unprotected(tmp_path: Path) -> None:
    job = run_without_apis(tmp_path, ["--parallel", "hsdp", "--until", "4"])
    assert job.status == 0, job.output
    assert "FSDP2 train unprotected" in job.output and "reset_iter_state is missing" in job.output
