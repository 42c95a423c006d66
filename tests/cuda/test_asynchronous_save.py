"""On NCCL, a failure restarts every sharded rank, and they all repeat an asynchronous save from their snapshots."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.stacks.test_asynchronous_save import saving_job
from tests.transparent.harness import Kill, check

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("baselines")]


def test_save_outlives_the_restart_of_all_ranks(tmp_path: Path) -> None:
    job = saving_job("--sharded", "--device=cuda", "--steps=12")
    # The survivor only restarts if it has launched a collective since the last commit point.
    [incident] = check(tmp_path, job, [Kill(at="reduced while writing", by=0)]).incidents
    assert incident["restarted_in_place"] == [0]
