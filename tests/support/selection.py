"""The pytest plugin that selects tests by lane, suite and part.

The gate has the unit tests that are not marked `extended`, and the cases that docs/promises.md names. The extended
suite has all other tests.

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
from tests.support.promises import PromiseProof, read_proofs

GATE = "gate"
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
        "--suite", choices=[GATE, EXTENDED], help="run only the gate's tests, or only the others"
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
    """Fail the collection of a file that lacks a promised case."""
    report = yield
    may_skip = collector.config.getoption("suite") != GATE
    if report.failed or (report.skipped and may_skip):
        return report
    missing = [
        proof.describe_missing()
        for proof in read_proofs(collector.config.rootpath)
        if collector.nodeid in (proof.path, proof.nodeid)
        and not any(proof.includes(child.nodeid) for child in report.result)
    ]
    if missing:
        report.outcome = "failed"
        report.longrepr = "\n".join(missing)
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selected = []
    others = []
    for item in items:
        lane = lanes.lane_of(item.nodeid, (marker.name for marker in item.iter_markers()))
        item.user_properties += [("lane", lane), ("nodeid", item.nodeid)]  # for durations.py
        is_unit_test_of_gate = lane in lanes.UNIT_LANES and not item.get_closest_marker(EXTENDED)
        suite = GATE if is_unit_test_of_gate or _proof_of(item) else EXTENDED
        is_selected = (
            lane in (config.getoption("lane") or lanes.PATHS)
            and config.getoption("suite") in (None, suite)
            and config.getoption("part").includes(item.nodeid)
        )
        (selected if is_selected else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected
    sort_longest_first(items)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a promised case that the gate skips or expects to fail, because it then proves nothing."""
    report = yield
    if report.skipped and item.config.getoption("suite") == GATE and (proof := _proof_of(item)):
        vars(report).pop("wasxfail", None)  # pytest does not count a failure that has this attribute
        report.outcome = "failed"
        report.longrepr = f"'{proof.claim}' is not proven: {report.longrepr}"
    return report


def _proof_of(item: pytest.Item) -> PromiseProof | None:
    return next((proof for proof in read_proofs(item.config.rootpath) if proof.includes(item.nodeid)), None)
