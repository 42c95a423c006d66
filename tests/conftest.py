"""What every test shares: hypothesis' profile, no variable of an outer job, and the thrift that many processes need."""

from __future__ import annotations

import gc
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.prefork.commands import Handed
from tests.prefork.importing import shared
from tests.prefork.workers import SCRIPTS
from tests.support.distribution import by_length, scheduler

settings.register_profile(
    "keepstep", deadline=None, print_blob=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("keepstep")

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # a shell starts what runs in its background so
    signal.signal(signal.SIGINT, signal.default_int_handler)

# What torchrun and Keepstep's agent set for a worker, and what changes how the trainer behaves.
JOB_VARIABLES = (
    *("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"),
    *(f"KEEPSTEP_{name}" for name in ("SOCKET", "TOKEN", "JOB", "WORKER", "NODE", "SLOT", "PAGE", "RUN_DIR")),
    *("KEEPSTEP_FAULTS", "KEEPSTEP_FINGERPRINT", "KEEPSTEP_DISABLE", "KEEPSTEP_CONFIG"),
)
THRIFT = str(Path(__file__).parent / "prefork")


@pytest.fixture(autouse=True, scope="session")
def _no_outer_job() -> None:
    """Tests started from inside a job must not take part in it."""
    for name in JOB_VARIABLES:
        os.environ.pop(name, None)


@pytest.fixture(autouse=True, scope="session")
def _thrift() -> None:
    """The processes that tests start load tests/prefork/sitecustomize.py."""
    paths = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    os.environ["PYTHONPATH"] = os.pathsep.join([path for path in paths if path and path != THRIFT] + [THRIFT])


@pytest.fixture(scope="session")
def of_session(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One folder for every test process of this session (pytest-xdist runs several)."""
    base = tmp_path_factory.getbasetemp()
    return base.parent if "PYTEST_XDIST_WORKER" in os.environ else base


@pytest.fixture(scope="session")
def nursery(of_session: Path) -> Iterator[None]:
    """Jobs run with --preload, their fork servers come from one process, and `keepstep` commands from another: see
    tests/prefork/workers.py and commands.py.

    KEEPSTEP_TEST_PRELOAD=0: every process imports for itself what it needs.
    """
    if os.environ.get("KEEPSTEP_TEST_PRELOAD") == "0":
        yield
        return
    folder = of_session / "nursery"
    workers, commands = folder / "workers", folder / "commands"
    with (
        shared(
            folder,
            ("tests.prefork.workers", str(workers), "torch"),
            ("tests.prefork.commands", str(commands)),
        ),
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("TEST_NURSERY", str(workers))
        patch.setenv("KEEPSTEP_PRELOAD", "torch")
        patch.setattr(Handed, "path", str(commands))
        patch.setattr(Handed, "with_torch", f"{workers}{SCRIPTS}")
        patch.setattr(subprocess, "Popen", Handed)
        yield


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    by_length(items)


def pytest_collection_finish() -> None:
    """What was imported and collected stays to the end: the garbage collector need not look at it again."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> object:
    return scheduler(config, log)
