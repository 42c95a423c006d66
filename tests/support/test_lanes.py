"""Every test is in exactly one lane, the suites' commands run their lanes, and the gate stays short."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections import defaultdict

import pytest
import yaml

from tests.support import lanes
from tests.support.promises import GATE, PROMISES, read_proofs

MAX_GATE_JOBS = 50
FILES = sorted(
    str(path.relative_to(lanes.ROOT))
    for pattern in ("test_*.py", "*_test.py")
    for path in (lanes.ROOT / "tests").rglob(pattern)
)


def test_every_test_file_is_listed_by_one_lane() -> None:
    wrong = {path: found for path in FILES if len(found := lanes.lanes_of_path(path)) != 1}
    assert not wrong, "list these in PATHS of tests/support/lanes.py"


def planned_runs(*targets):
    """Return the lane and the arguments of each pytest command that make would run, once for each of its lanes."""
    plan = subprocess.check_output(
        ["make", "--dry-run", *targets],
        cwd=lanes.ROOT,
        env={"PATH": os.environ["PATH"]},
        text=True,
        timeout=60,
    )
    runs = []
    for command in re.findall(r"-m pytest (.*)", plan.replace("\\\n", "")):
        by_path = {lanes.lane_of(word) for word in shlex.split(command)} & {"wheel", "cuda", "pythons"}
        runs += [(lane, command) for lane in re.findall(r"--lane=(\w+)", command) or by_path]
    return runs


def parts_by_lane(*targets):
    """Return the parts of each lane that make would run. CUDA's two environments count as one."""
    found = defaultdict(set)
    for lane, command in planned_runs(*targets):
        found[lane].update(re.findall(r"--part=(\S+)", command) or ["1/1"])
    return found


def cases_of(suite):
    return {proof.nodeid for proof in read_proofs(lanes.ROOT) if proof.suite == suite}


def test_gate_has_at_most_50_jobs() -> None:
    # A lane that runs in two environments has its jobs twice.
    planned_lanes = [lane for lane, _ in planned_runs("test", "test-gate")]
    jobs = [
        case
        for lane in planned_lanes
        for case in cases_of(GATE)
        if lanes.job_of(case) and lanes.lane_of(case) == lane
    ]
    assert 0 < len(jobs) <= MAX_GATE_JOBS, f"give some rows of tests/promises.md the suite '{PROMISES}'"


def test_every_smoke_job_counts_towards_the_gates_limit() -> None:
    assert set(filter(lanes.job_of, lanes.SMOKE)) <= cases_of(GATE)


@pytest.mark.parametrize(
    ("suite", "targets"), [(GATE, ("test", "test-gate")), (PROMISES, ("test-promises",))]
)
def test_suite_runs_the_whole_lane_of_each_of_its_promises(suite, targets) -> None:
    # A unit test that is not in the gate is marked `extended`, which puts it into the slow lane.
    needed = {lanes.lane_of(case, ["extended"]) for case in cases_of(suite)}
    needed.update(lanes.UNIT_LANES if suite == GATE else ())
    runs = [(lane, command) for lane, command in planned_runs(*targets) if "--part=" not in command]
    assert needed <= {lane for lane, command in runs if f"--suite={suite}" in command or lane == "quick"}


def test_earlier_nccl_backend_runs_the_cases_of_both_suites() -> None:
    [command] = [command for _, command in planned_runs("test-promises") if "cuda-legacy" in command]
    assert re.findall(r"--suite=(\w+)", command) == [GATE, PROMISES]


def test_promises_run_nightly() -> None:
    workflow = yaml.safe_load((lanes.ROOT / ".github/workflows/nightly.yml").read_text())
    assert "make test-promises" in (lanes.ROOT / workflow["jobs"]["promises"]["with"]["command"]).read_text()


@pytest.mark.slow
def test_nightly_shares_run_every_part_of_every_other_lane() -> None:
    workflow = yaml.safe_load((lanes.ROOT / ".github/workflows/nightly.yml").read_text())
    shares = workflow["jobs"]["extended"]["strategy"]["matrix"]["share"]
    found = parts_by_lane("test-extended")
    assert found == parts_by_lane("test-extended", f"SHARE={' '.join(map(str, shares))}")
    assert found.keys() == lanes.PATHS.keys() - {"quick"}
    for parts in found.values():
        assert parts == {f"{number + 1}/{len(parts)}" for number in range(len(parts))}


@pytest.mark.parametrize("nodeid", [*lanes.SMOKE, *lanes.WITHOUT_JOBS])
def test_listed_test_exists(nodeid: str) -> None:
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
