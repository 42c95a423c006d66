"""The pytest plugin that selects tests by lane, suite and part.

Each test is in one suite. tests/promises.md assigns the cases that it names to `gate` or `promises`. The gate also
has the unit tests that are not marked `extended`, and `extended` has all other tests.

Nothing here depends on the machine, and nothing imports Keepstep, because the wheel lane must not.
"""

from __future__ import annotations

import argparse
import re
import zlib
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support import lanes
from tests.support.distribution import sort_longest_first, unit
from tests.support.promises import GATE, PAGE, PROMISES, PromiseProof, read_proofs

EXTENDED = "extended"


@dataclass(frozen=True, slots=True)
class Part:
    """One of `count` disjoint parts of the tests. Tests that share a job are in the same part."""

    number: int
    count: int

    @classmethod
    def parse(cls, text: str) -> Part:
        match = re.fullmatch(r"(\d+)/(\d+)", text)
        if match is None or not 1 <= int(match[1]) <= int(match[2]):
            raise argparse.ArgumentTypeError(f"{text!r} is not K/N with K from 1 to N")
        return cls(number=int(match[1]), count=int(match[2]))

    def includes(self, nodeid: str) -> bool:
        return zlib.crc32(unit(nodeid).encode()) % self.count == self.number - 1


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--lane", action="append", choices=list(lanes.PATHS), help="run this lane (repeatable)")
    parser.addoption(
        "--suite", action="append", choices=[GATE, PROMISES, EXTENDED], help="run this suite (repeatable)"
    )
    parser.addoption("--part", type=Part.parse, default="1/1", metavar="K/N", help="run one of N parts")


def pytest_configure(config: pytest.Config) -> None:
    try:
        read_proofs(config.rootpath)
    except ValueError as error:
        raise pytest.UsageError(str(error)) from None


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the files of other lanes."""
    if (wanted := config.getoption("lane")) and collection_path.match("test_*.py"):
        return not lanes.may_have_tests(str(collection_path.relative_to(config.rootpath)), wanted) or None
    return None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Fail the collection of a file that lacks a promised case, or whose cases do not fit their rows."""
    report = yield
    may_skip = not _proves_promises(collector.config)
    if report.failed or (report.skipped and may_skip):
        return report
    errors = [
        proof.describe_missing()
        for proof in read_proofs(collector.config.rootpath)
        if collector.nodeid in (proof.path, proof.nodeid)
        and not any(proof.includes(child.nodeid) for child in report.result)
    ]
    for child in report.result:
        if isinstance(child, pytest.Item) and (reason := _why_row_is_wrong(child)):
            errors.append(reason)
    if errors:
        report.outcome = "failed"
        report.longrepr = "\n".join(errors)
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selected = []
    others = []
    for item in items:
        lane = _lane_of(item)
        item.user_properties += [("lane", lane), ("nodeid", item.nodeid)]  # for durations.py
        suite = _suite_of(item)
        is_selected = (
            lane in (config.getoption("lane") or lanes.PATHS)
            and suite in (config.getoption("suite") or [suite])
            and config.getoption("part").includes(item.nodeid)
        )
        (selected if is_selected else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected
    sort_longest_first(items)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a promised case that its suite skips or expects to fail, because it then proves nothing."""
    report = yield
    if report.skipped and _proves_promises(item.config) and (proofs := _proofs_of(item)):
        vars(report).pop("wasxfail", None)  # pytest does not count a failure that has this attribute
        report.outcome = "failed"
        report.longrepr = f"'{proofs[0].claim}' is not proven: {report.longrepr}"
    return report


def _proves_promises(config: pytest.Config) -> bool:
    return not {GATE, PROMISES}.isdisjoint(config.getoption("suite") or ())


def _proofs_of(item: pytest.Item) -> list[PromiseProof]:
    return [proof for proof in read_proofs(item.config.rootpath) if proof.includes(item.nodeid)]


def _lane_of(item: pytest.Item) -> str:
    return lanes.lane_of(item.nodeid, (marker.name for marker in item.iter_markers()))


def _suite_of(item: pytest.Item) -> str:
    suites = {proof.suite for proof in _proofs_of(item)}
    if GATE in suites or (_lane_of(item) in lanes.UNIT_LANES and not item.get_closest_marker(EXTENDED)):
        return GATE
    return PROMISES if suites else EXTENDED


def _why_row_is_wrong(item: pytest.Item) -> str | None:
    """Check the rows that name a test. test_lanes.py counts the gate's jobs by their rows, so each needs its own name."""
    job = lanes.job_of(item.nodeid)
    for proof in _proofs_of(item):
        if proof.suite == GATE and job not in (None, proof.nodeid):
            return f"{PAGE}: '{proof.claim}' must name each of its jobs in the gate, such as {job}"
        # A row that names a whole function stands for those of its cases that no row of the gate names.
        if proof.suite != _suite_of(item) and proof.nodeid in (item.nodeid, job):
            return f"{PAGE}: '{proof.claim}' has the suite '{proof.suite}', but the gate runs {proof.nodeid}"
    return None
