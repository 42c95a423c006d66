"""Fixtures: a Slurm cluster for each test, and the baseline run."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.jobs import DDP, Job, reference
from tests.integration.slurm import Slurm, missing, slurm
from tests.support.needs import skip_or_fail


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Slurm]:
    if reason := missing():
        skip_or_fail("slurmctld", reason)
    with slurm(tmp_path / "slurm", "SchedulerParameters=batch_sched_delay=0,sched_interval=1") as cluster:
        yield cluster


@pytest.fixture
def baseline(lab: Slurm, session_dir: Path) -> Job:
    folder = session_dir / "references"
    folder.mkdir(exist_ok=True)
    return reference(folder, DDP, 2)
