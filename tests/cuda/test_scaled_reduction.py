"""PREMUL_SUM, which only NCCL has, keeps its factor in drills and recoveries."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.stacks.checks import check_exact_recoveries
from tests.transparent.harness import JobDescription, Kill

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("baselines")]


def test_fsdp_with_a_divide_factor_recovers_exactly(tmp_path: Path) -> None:
    job = JobDescription(Path(__file__).parent / "scripts" / "scaled_reduction.py")
    check_exact_recoveries(tmp_path, job, Kill(21, at="reduced"))
