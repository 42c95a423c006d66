"""Jobs that need much of the GPU's memory, and so run one at a time. The stub has small sizes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cuda import hardware
from tests.cuda.gpu.jobs import TIMEOUT_S, own_loop
from tests.transparent.harness import Kill, assert_equivalent, run_baseline, run_protected

pytestmark = [pytest.mark.timeout(4 * TIMEOUT_S), pytest.mark.usefixtures("baselines")]

# With AdamW, a block of this width has 0.2 GB of state.
WIDTH = 256 if hardware.uses_stub() else 2048
MEMORY = {"CUDA_STUB_MEMORY_BYTES": str(4 << 30)}


@pytest.mark.parametrize(
    "job",
    [
        pytest.param(own_loop(f"--parallel fsdp2 --width {WIDTH} --depth 20 --steps 13"), id="4-GB-of-state"),
        pytest.param(
            # The GPU has no room for a spare's drill.
            own_loop(f"--fill-memory --width {WIDTH} --steps 13", ranks=1, spares=0, environment=MEMORY),
            id="full-memory",
        ),
    ],
)
def test_large_job(tmp_path: Path, job) -> None:
    baseline = run_baseline(tmp_path / "baseline", job)
    assert_equivalent(baseline, run_protected(tmp_path / "healthy", job))
    killed = run_protected(tmp_path / "killed", job, [Kill(10, ranks=(job.ranks - 1,), at="backward")])
    assert_equivalent(baseline, killed)
    assert killed.incidents[0]["rebuilt_from_mirrors"]
