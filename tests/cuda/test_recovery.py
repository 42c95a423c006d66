"""Jobs with dropout on CUDA devices recover bit-identically from kills and planned migrations."""

from __future__ import annotations

import pytest

from tests.cuda.lane import Lane

pytestmark = pytest.mark.timeout(300)

DDP = "--parallel ddp --norm --steps 20"
LAYOUTS = [
    pytest.param(DDP, 2, id="ddp"),
    pytest.param("--parallel hsdp --bf16 --symmetric --steps 20", 4, id="hsdp"),
    pytest.param("--parallel tp --steps 20", 4, id="tp"),
    pytest.param("--parallel pp --steps 20", 4, id="1f1b"),
]


@pytest.mark.parametrize(("program", "ranks"), LAYOUTS)
def test_recovery_from_kills(lane: Lane, program: str, ranks: int) -> None:
    lane.assert_recovers(program, "rank=1,step=5,at=backward", "rank=0,step=12,at=forward", ranks=ranks)


@pytest.mark.parametrize(("program", "ranks"), LAYOUTS)
def test_planned_migration(lane: Lane, program: str, ranks: int) -> None:
    lane.assert_migrates(program, rank=1, ranks=ranks)


def test_three_stage_pipeline(stub: Lane) -> None:
    """Stage 0's first batch is matched only by stage 1's second one. Needs seven devices."""
    stub.assert_recovers("--parallel pp3 --depth 3 --steps 8", "rank=1,step=5,at=backward", ranks=6)


def test_cuda_error_in_a_kernel_replaces_the_worker(stub: Lane) -> None:
    job = stub.assert_recovers(DDP, extra=["--inject", "cuda_error:1:5"])
    assert "rank 1 finished on cuda:2" in "".join(
        log.read_text() for log in job.run_dir.glob("logs/*.stdout")
    )


@pytest.mark.parametrize(("program", "ranks"), LAYOUTS)
def test_healthy_job_logs_no_warnings(lane: Lane, program: str, ranks: int) -> None:
    """Checks that fail on CUDA tensors disable themselves with a warning, which no other test would notice."""
    log = lane.baseline(program, ranks).worker_log()
    assert not [line for line in log.splitlines() if line.startswith("keepstep")], log
