"""Each suite runs what tests/promises.md assigns to it, and cannot pass without that."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.support.lanes import ROOT

pytestmark = pytest.mark.slow

JOBS = """
import pytest

@pytest.mark.parametrize("layout", ["ddp", "fsdp", "hsdp", "tp", "pp"])
def test_kill(layout): pass

def test_kill_twice(): pass

class TestResume:
    def test_weights(self): pass
"""
CASES = "`transparent/test_jobs.py::test_kill[ddp]`, `transparent/test_jobs.py::TestResume`"
PAGE = """# Promises

| Promise | Suite | Test |
|---|---|---|
| No step is lost | {suite} | {cases} |
| Shards are rebuilt | promises | `transparent/test_jobs.py::{other_case}` |
"""


def run_pytest(folder, *options, jobs=JOBS, suite="gate", cases=CASES, other_case="test_kill[fsdp]"):
    files = {
        "tests/promises.md": PAGE.format(suite=suite, cases=cases, other_case=other_case),
        "tests/transparent/test_jobs.py": jobs,
        "tests/unit/test_unit.py": "def test_unit(): pass",
        "tests/unit/test_seeds.py": "import pytest\n@pytest.mark.extended\ndef test_more_seeds(): pass",
        "pytest.ini": "",
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-v", "-p", "tests.support.selection", *options],
        env={"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        cwd=folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=60,
    )


def passed(folder, *options, **changes):
    return sorted(re.findall(r"\.py::(\S+) PASSED", run_pytest(folder, *options, **changes).stdout))


def test_gate_has_the_unit_tests_and_the_promised_cases(tmp_path):
    assert passed(tmp_path, "--suite=gate") == ["TestResume::test_weights", "test_kill[ddp]", "test_unit"]


def test_promises_have_the_named_cases_that_the_gate_lacks(tmp_path):
    assert passed(tmp_path, "--suite=promises") == ["test_kill[fsdp]"]
    layouts = ["fsdp", "hsdp", "pp", "tp"]
    assert passed(tmp_path, "--suite=promises", other_case="test_kill") == [
        f"test_kill[{layout}]" for layout in layouts
    ]


def test_suites_and_their_parts_run_every_test_once(tmp_path):
    first, second = (passed(tmp_path, "--suite=extended", f"--part={number}/2") for number in (1, 2))
    assert first and second
    assert sorted(passed(tmp_path, "--suite=gate", "--suite=promises") + first + second) == passed(tmp_path)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"cases": "`transparent/test_jobs.py::test_kill`"}, "must name each of its jobs"),
        ({"cases": "`transparent/test_jobs.py`"}, "must name each of its jobs"),
        ({"other_case": "TestResume"}, "has the suite 'promises', but the gate runs"),
        ({"suite": "promises", "cases": "`unit/test_unit.py::test_unit`"}, "but the gate runs"),
        ({"suite": "weekly"}, "has the suite 'weekly'"),
    ],
)
def test_collection_fails_if_a_row_misstates_what_the_gate_runs(tmp_path, change, error):
    done = run_pytest(tmp_path, "--collect-only", **change)
    assert done.returncode != 0 and error in done.stdout, done.stdout


@pytest.mark.parametrize(
    "change",
    [
        pytest.param({"cases": "none yet"}, id="row without a test"),
        pytest.param({"cases": "`transparent/test_gone.py::test_kill`"}, id="deleted file"),
        pytest.param({"jobs": JOBS.replace("test_kill(", "test_crash(")}, id="renamed test"),
        pytest.param({"jobs": JOBS.replace('"ddp", ', "")}, id="removed parameter"),
        pytest.param({"jobs": JOBS.replace("test_weights", "weights")}, id="empty class"),
        pytest.param({"jobs": f"{JOBS}pytest.importorskip('absent')"}, id="missing library"),
    ],
)
def test_collection_fails_if_a_promise_has_no_case(tmp_path, change):
    done = run_pytest(tmp_path, "--suite=gate", "--collect-only", **change)
    assert done.returncode != 0 and "'No step is lost' has no case" in done.stdout, done.stdout


@pytest.mark.parametrize("mark", ["skip", "xfail(run=False)"])
@pytest.mark.parametrize(
    ("suite", "claim"), [("gate", "No step is lost"), ("promises", "Shards are rebuilt")]
)
def test_promised_case_may_be_skipped_only_outside_its_suite(tmp_path, mark, suite, claim):
    jobs = f"{JOBS}pytestmark = pytest.mark.{mark}"
    assert run_pytest(tmp_path, jobs=jobs).returncode == 0
    done = run_pytest(tmp_path, f"--suite={suite}", jobs=jobs)
    assert done.returncode == 1 and f"'{claim}' is not proven" in done.stdout, done.stdout
