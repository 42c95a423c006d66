"""Shared fixtures: prefork servers, and a launcher that kills its jobs after each test."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.integration.launched import FakeWorkerJob


@pytest.fixture(autouse=True, scope="session")
def _prefork(prefork: None) -> None:
    """Import torch once for all jobs."""


@pytest.fixture
def launch(tmp_path: Path) -> Iterator[Callable[..., FakeWorkerJob]]:
    jobs: list[FakeWorkerJob] = []

    def start(*command: str, **options: Any) -> FakeWorkerJob:
        jobs.append(FakeWorkerJob(tmp_path, *command, **options))
        return jobs[-1]

    yield start
    for job in jobs:
        for process in job.members():
            with contextlib.suppress(psutil.Error):
                process.kill()
        if job.process.poll() is None:
            job.process.kill()
            job.process.wait(10)
