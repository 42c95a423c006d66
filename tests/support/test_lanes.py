"""Every test is in exactly one lane, and `make test-all` runs every lane once."""

from __future__ import annotations

import re

import pytest

from tests.support import lanes
from tests.support.durations import Result, find_slow

FILES = sorted(
    str(path.relative_to(lanes.ROOT))
    for pattern in ("test_*.py", "*_test.py")
    for path in (lanes.ROOT / "tests").rglob(pattern)
)


def test_every_test_file_is_listed_by_one_lane() -> None:
    wrong = {path: found for path in FILES if len(found := lanes.lanes_of_path(path)) != 1}
    assert not wrong, "list these in PATHS of tests/support/lanes.py"


def test_test_all_runs_every_lane_once() -> None:
    makefile = (lanes.ROOT / "Makefile").read_text()
    stages = re.findall(r"(?m)^(?:FIRST|SECOND|BACKGROUND)_LANES := (.*)$", makefile)
    assert "$(MAKE) test ||" in makefile
    assert sorted(["quick", *" ".join(stages).split()]) == sorted(lanes.PATHS)


@pytest.mark.parametrize(
    "nodeid",
    [*lanes.SMOKE, *sorted(lanes.listed(lanes.NOT_IN_CI_LIST) | lanes.listed(lanes.NOT_IN_SLOW_CI_LIST))],
)
def test_listed_test_exists(nodeid: str) -> None:
    path, _, name = nodeid.partition("::")
    source = (lanes.ROOT / path).read_text()
    assert not name or re.search(rf"(def|class) {name.partition('[')[0]}\b", source), "update its list"


def test_a_lane_imports_the_file_of_each_of_its_tests() -> None:
    for nodeid in (*lanes.SMOKE, *lanes.slow_tests(), *(f"{path}::test_any" for path in FILES)):
        for markers in ((), ("slow",)):
            assert lanes.may_have_tests(nodeid.partition("::")[0], [lanes.lane_of(nodeid, markers)]), nodeid


def test_slow_marker_moves_only_quick_tests() -> None:
    assert lanes.lane_of("tests/unit/test_new.py::test_a[1]") == "quick"
    assert lanes.lane_of("tests/unit/test_new.py::test_a[1]", ["slow"]) == "slow"
    assert lanes.lane_of("tests/transparent/test_new.py::test_a", ["slow"]) == "transparent"


def test_slow_functions_and_mostly_slow_files_are_found() -> None:
    times_s = {"a.py::long": 0.6, "a.py::short": 0.1, "a.py::tiny": 0.0, "b.py::long": 2.0}
    times_s |= {f"a.py::many[{number}]": 0.1 for number in range(30)}
    results = [Result(nodeid, "quick", time_s) for nodeid, time_s in times_s.items()]
    assert find_slow(results, 0.5) == {"a.py::long", "a.py::many", "b.py"}
