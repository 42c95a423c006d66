"""The pytest plugin that writes each test's result at once, so that a part which must be ended still has a report."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

import pytest


@dataclass(frozen=True, slots=True)
class ResultWriter:
    path: Path

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            self._write(report, report.duration)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._write(report, 0.0)

    def _write(self, report: pytest.TestReport | pytest.CollectReport, duration_s: float) -> None:
        result = {"test": report.nodeid, "outcome": report.outcome, "duration_s": round(duration_s, 1)}
        with self.path.open("a") as file:
            print(json.dumps(result | {"details": report.longreprtext}), file=file)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, metavar="FILE", help="append a line of JSON for each test")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(ResultWriter(config.getoption("results")))
