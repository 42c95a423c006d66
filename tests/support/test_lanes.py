"""Every test is in exactly one lane, and the gate and the shares together run every lane."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections import defaultdict

import pytest
import yaml

from tests.support import lanes
from tests.support.promises import read_proofs

FILES = sorted(
    str(path.relative_to(lanes.ROOT))
    for pattern in ("test_*.py", "*_test.py")
    for path in (lanes.ROOT / "tests").rglob(pattern)
)


def test_every_test_file_is_listed_by_one_lane() -> None:
    wrong = {path: found for path in FILES if len(found := lanes.lanes_of_path(path)) != 1}
    assert not wrong, "list these in PATHS of tests/support/lanes.py"


def parts_by_lane(*targets):
    """Return the parts of each lane that make would run. CUDA's two environments count as one."""
    plan = subprocess.check_output(
        ["make", "--dry-run", *targets],
        cwd=lanes.ROOT,
        env={"PATH": os.environ["PATH"]},
        text=True,
        timeout=60,
    )
    found = defaultdict(set)
    for command in re.findall(r"-m pytest (.*)", plan.replace("\\\n", "")):
        by_path = {lanes.lane_of(word) for word in shlex.split(command)} & {"wheel", "cuda", "pythons"}
        for lane in re.findall(r"--lane=(\w+)", command) or by_path:
            found[lane].update(re.findall(r"--part=(\S+)", command) or ["1/1"])
    return found


def test_gate_runs_the_lane_of_every_promise() -> None:
    needed = {*lanes.UNIT_LANES, *(lanes.lane_of(proof.nodeid) for proof in read_proofs(lanes.ROOT))}
    assert parts_by_lane("test", "test-gate") == {lane: {"1/1"} for lane in needed}


@pytest.mark.slow
def test_nightly_shares_run_every_part_of_every_other_lane() -> None:
    workflow = yaml.safe_load((lanes.ROOT / ".github/workflows/nightly.yml").read_text())
    shares = workflow["jobs"]["extended"]["strategy"]["matrix"]["share"]
    found = parts_by_lane("test-extended")
    assert found == parts_by_lane("test-extended", f"SHARE={' '.join(map(str, shares))}")
    assert found.keys() == lanes.PATHS.keys() - {"quick"}
    for parts in found.values():
        assert parts == {f"{number + 1}/{len(parts)}" for number in range(len(parts))}


@pytest.mark.parametrize("nodeid", lanes.SMOKE)
def test_smoke_test_exists(nodeid: str) -> None:
    path, _, name = nodeid.partition("::")
    source = (lanes.ROOT / path).read_text()
    assert not name or re.search(rf"(def|class) {name.partition('[')[0]}\b", source), "update its list"


def test_a_lane_imports_the_file_of_each_of_its_tests() -> None:
    for nodeid in (*lanes.SMOKE, *(f"{path}::test_any" for path in FILES)):
        for markers in ((), ("slow",)):
            assert lanes.may_have_tests(nodeid.partition("::")[0], [lanes.lane_of(nodeid, markers)]), nodeid


def test_slow_marker_moves_only_quick_tests() -> None:
    assert lanes.lane_of("tests/unit/test_new.py::test_a[1]") == "quick"
    assert lanes.lane_of("tests/unit/test_new.py::test_a[1]", ["slow"]) == "slow"
    assert lanes.lane_of("tests/transparent/test_new.py::test_a", ["slow"]) == "transparent"
