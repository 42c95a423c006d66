"""Shared test setup: the Hypothesis profile, a clean environment, prefork servers and test scheduling."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from keepstep.worker.process.heap import freeze_inherited
from tests.prefork.session import preforked, use_sitecustomize
from tests.support.distribution import scheduler

pytest.register_assert_rewrite("tests.transparent.harness.life_cycle")
settings.register_profile(
    "keepstep", deadline=None, print_blob=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("keepstep")

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # shells ignore SIGINT in background jobs
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Variables that torchrun or the agent set for a worker, and those that change the trainer's behaviour.
JOB_VARIABLES = (
    *("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"),
    *(f"KEEPSTEP_{name}" for name in ("SOCKET", "TOKEN", "JOB", "WORKER", "NODE", "SLOT", "PAGE", "RUN_DIR")),
    *("KEEPSTEP_FAULTS", "KEEPSTEP_FINGERPRINT", "KEEPSTEP_DISABLE", "KEEPSTEP_CONFIG"),
)


@pytest.fixture(autouse=True, scope="session")
def _no_outer_job() -> None:
    """Tests started from inside a job must not take part in it."""
    for name in JOB_VARIABLES:
        os.environ.pop(name, None)


@pytest.fixture(autouse=True, scope="session")
def _sitecustomize() -> None:
    use_sitecustomize()


@pytest.fixture(scope="session")
def session_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory shared by all pytest-xdist processes of this session."""
    base = tmp_path_factory.getbasetemp()
    return base.parent if "PYTEST_XDIST_WORKER" in os.environ else base


@pytest.fixture(scope="session")
def references(session_dir: Path) -> Path:
    """Return the directory of the baseline runs, which all test processes of the session share."""
    folder = session_dir / "references"
    folder.mkdir(exist_ok=True)
    return folder


@pytest.fixture(scope="session")
def prefork(session_dir: Path) -> Iterator[None]:
    """Fork jobs' processes from prefork servers. See tests/prefork."""
    with preforked(session_dir / "prefork"):
        yield


def pytest_collection_finish() -> None:
    """Exclude imported modules and collected tests from later garbage collections."""
    gc.collect()
    freeze_inherited()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> object:
    return scheduler(config, log)
