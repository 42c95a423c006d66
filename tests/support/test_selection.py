"""The gate runs what docs/promises.md names, and cannot pass without it."""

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


def run_pytest(folder, *options, jobs=JOBS, cases=CASES):
    files = {
        "docs/promises.md": f"# Promises\n\n| Promise | Test |\n|---|---|\n| No step is lost | {cases} |\n",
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


def passed(folder, *options):
    return sorted(re.findall(r"\.py::(\S+) PASSED", run_pytest(folder, *options).stdout))


def test_gate_has_the_unit_tests_and_the_promised_cases(tmp_path):
    assert passed(tmp_path, "--suite=gate") == ["TestResume::test_weights", "test_kill[ddp]", "test_unit"]


def test_gate_and_the_extended_parts_run_every_test_once(tmp_path):
    first, second = (passed(tmp_path, "--suite=extended", f"--part={number}/2") for number in (1, 2))
    assert first and second
    assert sorted(passed(tmp_path, "--suite=gate") + first + second) == passed(tmp_path)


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
def test_promised_case_may_be_skipped_only_outside_the_gate(tmp_path, mark):
    jobs = f"{JOBS}pytestmark = pytest.mark.{mark}"
    assert run_pytest(tmp_path, jobs=jobs).returncode == 0
    done = run_pytest(tmp_path, "--suite=gate", jobs=jobs)
    assert done.returncode == 1 and "'No step is lost' is not proven" in done.stdout, done.stdout
