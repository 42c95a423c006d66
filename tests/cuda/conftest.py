"""Fixtures of the CUDA lane, which is collected only when a path inside it is given to pytest."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cuda import hardware
from tests.cuda.lane import Lane
from tests.cuda.stub import build
from tests.support.users import UID, running_as

HERE = Path(__file__).resolve().parent


def _requested(config: pytest.Config) -> bool:
    paths = (config.invocation_params.dir / argument for argument in config.args)
    return any(path.resolve().is_relative_to(HERE) for path in paths)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "needs_stub: uses the stub's switches or counters, or tests the stub")
    config.addinivalue_line("markers", "several_gpus: needs a GPU for each worker, or another than cuda:0")


def pytest_itemcollected(item: pytest.Item) -> None:
    if "stub" in getattr(item, "fixturenames", ()) or item.path.name.startswith("test_stub_"):
        item.add_marker(pytest.mark.needs_stub)


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("needs_stub") and not hardware.uses_stub():
        pytest.skip("needs the stub: set KEEPSTEP_TEST_CUDA=stub")
    if item.get_closest_marker("several_gpus") and hardware.shares_gpu():
        pytest.skip(f"needs {hardware.GPUS_NEEDED} GPUs")


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    return None if _requested(config) else True


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if _requested(config):
        terminalreporter.write_line(hardware.describe())


@pytest.fixture(scope="session")
def baselines(session_dir: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """Set up the environment of all child processes, and yield the directory of the shared baseline runs."""
    folder = session_dir / "baselines"
    messages = session_dir / "nccl"
    variables = {"PYTHONPATH": build.prepend("PYTHONPATH", build.ROOT), "CUBLAS_WORKSPACE_CONFIG": ":4096:8"}
    # The session's first test may be one that keeps root, but all later ones write to these folders.
    with running_as(UID):
        folder.mkdir(exist_ok=True)
        messages.mkdir(exist_ok=True)
        if hardware.uses_stub():
            variables |= build.environment(messages)
    with pytest.MonkeyPatch.context() as patch:
        if hardware.uses_stub():
            patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        if hardware.shares_gpu():
            variables |= hardware.sharing_variables()
        for name, value in variables.items():
            patch.setenv(name, value)
        request.getfixturevalue("prefork")  # imports torch once; must inherit these variables
        yield folder


@pytest.fixture(autouse=True)
def no_violations(session_dir: Path) -> Iterator[None]:
    """Fail if a process has broken a rule of NCCL, even if its job has recovered from that."""
    yield
    assert not build.take_violations(session_dir / "nccl")


@pytest.fixture
def lane(baselines: Path, tmp_path: Path) -> Lane:
    """Return a job runner that uses real GPUs or the stub."""
    return Lane(tmp_path, baselines)


@pytest.fixture
def stub(lane: Lane) -> Lane:
    """Like `lane`, for tests that use the stub's switches or counters."""
    return lane
