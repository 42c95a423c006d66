"""A drill samples, compares and records the results of NCCL's collectives within its stall limit."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.transparent.test_drill_costs import check_drill_costs

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("baselines")]


def test_fsdp_is_drilled_as_far_as_its_cost_allows(tmp_path: Path) -> None:
    check_drill_costs(tmp_path, "cuda", "fsdp", ["repeats", "slow-results"])
