"""A thread pool task communicates on a gloo group, while the training thread uses NCCL."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.transparent.harness import JobDescription, Kill, check

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("baselines")]


def test_kill_between_two_collectives_of_a_task_is_recovered(tmp_path: Path) -> None:
    job = JobDescription("pool_tasks.py", ["--device=cuda", "--steps=12"])
    outcome = check(tmp_path, job, [Kill(7, at="reduced", ranks=(0,))])
    assert "protection off" not in outcome.console
