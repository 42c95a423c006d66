"""The pytest plugin of a trial. It records progress at once, because a mutant may crash or hang the process."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

# Both files are in the directory where pytest starts.
PROGRESS_FILE = "mutation-progress.txt"  # lines of "EVENT NODEID"
OMITTED_FILE = "mutation-omitted.txt"  # the node IDs that must not run


class Progress:
    def __init__(self, path: Path) -> None:
        # Tests replace `open` and the functions of `os`, but cannot affect an open file.
        self._file = path.open("a", buffering=1)

    def pytest_collectstart(self, collector: pytest.Collector) -> None:
        if isinstance(collector, pytest.Module):
            self._file.write(f"started {collector.nodeid}\n")

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._file.write(f"failed {report.nodeid}\n")

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._file.write(f"started {nodeid}\n")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed or report.when == "call":
            self._file.write(f"{report.outcome} {report.nodeid}\n")

    def pytest_unconfigure(self) -> None:
        self._file.close()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--slow-files", type=int, help="how many of the first files also run their slow tests")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Progress(config.invocation_params.dir / PROGRESS_FILE))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Run the files in the given order, and the slow tests of each file last."""
    omitted = set((config.invocation_params.dir / OMITTED_FILE).read_text().splitlines())
    positions = {Path(os.path.abspath(path)): index for index, path in enumerate(config.args)}
    order = {}
    for item in items:
        position = positions.get(item.path, 0)
        is_slow = item.get_closest_marker("slow") is not None
        if item.nodeid not in omitted and (position < config.getoption("slow_files") or not is_slow):
            order[item] = (position, is_slow)
    items[:] = sorted(order, key=order.__getitem__)


@pytest.hookimpl(optionalhook=True)
def pytest_timeout_set_timer() -> bool:
    """Turn off pytest-timeout, whose exit would look like a crash. The trial has its own deadline."""
    return True
