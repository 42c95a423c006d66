"""Shared test setup: the Hypothesis profile, a clean environment, prefork servers and test scheduling."""

from __future__ import annotations

import contextlib
import gc
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from keepstep import clock
from keepstep.worker.process import mode, native
from keepstep.worker.process.heap import freeze_inherited, unfreeze_at_exit
from tests.prefork import fork_by_default  # noqa: F401
from tests.prefork.session import preforked, use_sitecustomize
from tests.support.distribution import scheduler
from tests.support.privileges import logged_in, shared_dir, uid_of
from tests.support.shared_storage.server import FileServer, serving
from tests.support.users import UID, running_as

pytest.register_assert_rewrite("tests.transparent.harness.life_cycle")
settings.register_profile(
    "keepstep", deadline=None, print_blob=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("keepstep")
# `_small_heap` freezes the imported modules, and Triton would list its objects among them as leaks after the results.
unfreeze_at_exit()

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
def session_dir(pytestconfig: pytest.Config) -> Path:
    """Return a directory shared by all pytest-xdist processes of this session."""
    return shared_dir(pytestconfig)


@pytest.fixture(scope="session")
def references(session_dir: Path) -> Path:
    """Return the directory of the baseline runs, which all test processes of the session share."""
    folder = session_dir / "references"
    with running_as(UID):
        folder.mkdir(exist_ok=True)
    return folder


@pytest.fixture(scope="session")
def prefork(session_dir: Path, request: pytest.FixtureRequest) -> Iterator[None]:
    """Fork jobs' processes from prefork servers, one set for each user who runs tests. See tests/prefork."""
    with contextlib.ExitStack() as stack:
        for uid in sorted({uid_of(item) for item in request.session.items}):
            with logged_in(uid, request.config):
                stack.enter_context(preforked(session_dir))
        yield


@pytest.fixture
def file_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FileServer]:
    """Return a model of shared storage. See tests/support/shared_storage."""
    # The prefork servers do not see its mounts.
    monkeypatch.delenv("TEST_PREFORK_SOCKET", raising=False)
    monkeypatch.setenv("KEEPSTEP_TEST_PRELOAD", "0")
    with serving(tmp_path / "storage") as server:
        yield server


@pytest.fixture
def extension() -> Any:
    """Return the C extension."""
    if native.fast_checks is None:
        pytest.skip("needs the C extension")
    return native.fast_checks


@pytest.fixture(params=["extension", "python"])
def either_implementation(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test with the C extension, and with the Python versions of its functions."""
    if request.param == "extension":
        request.getfixturevalue("extension")
    else:
        monkeypatch.setattr(native, "fast_checks", None)


@pytest.fixture(autouse=True, scope="module")
def _small_heap() -> None:
    """Exclude imported modules and collected tests from garbage collections, and from Keepstep's scans of the heap.

    Once is not enough: tests import more libraries, and some unfreeze the heap.
    """
    gc.collect()
    freeze_inherited()


@pytest.fixture(autouse=True)
def _unwatched_clock() -> None:
    """A session or an event loop in an earlier test must not leave this process's clock behind `time.monotonic`."""
    with clock._lock:
        clock._state = clock._State()


@pytest.fixture(autouse=True)
def _no_chosen_mode() -> None:
    """An earlier test's `keepstep.init()` would turn transparent mode's recorders off for the rest of this process."""
    mode._chosen = ""


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> object:
    return scheduler(config, log)
