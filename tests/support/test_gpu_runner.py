"""The runner of `make test-gpu`, with parts that need no GPU."""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
from dataclasses import dataclass

import pytest

from tests.cuda.gpu import packages, runner
from tests.cuda.gpu.parts import Machine


@dataclass(frozen=True)
class CodePart:
    code: str

    def command(self, machine, folder):
        return [sys.executable, "-c", self.code]


PARTS = {
    "fails": CodePart("import os; raise SystemExit('broken by ' + os.environ['HF_TOKEN'])"),
    "stuck": CodePart("import time\ndef waits_forever(): time.sleep(100)\nwaits_forever()"),
    "passes": CodePart("print('fine')"),
}


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "find_machine", lambda: Machine(description="a test", gpu_bytes=1))
    monkeypatch.setattr(runner.hardware, "shares_gpu", lambda: True)
    monkeypatch.setattr(runner.tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("CUDA_STUB_DEVICES", "1")
    monkeypatch.setenv("HF_TOKEN", "hf_planted_secret_value")
    return lambda *words: runner.main([*words, "--archive", str(tmp_path / "out.tar.gz")], PARTS)


@pytest.mark.slow
def test_run_goes_on_after_failed_parts(run, tmp_path, capsys):
    assert run("--limit", "5") == 1
    table = [line.split()[:2] for line in capsys.readouterr().out.splitlines()[-3:]]
    assert table == [["fails", "FAILED"], ["stuck", "ENDED"], ["passes", "passed"]]
    with tarfile.open(tmp_path / "out.tar.gz") as archive:
        files = {file.name.partition("/")[2]: archive.extractfile(file).read().decode() for file in archive}
    assert "in waits_forever" in files["stuck/stuck.stacks.txt"]
    assert "broken by" in files["fails/console.txt"] and "planted" not in files["fails/console.txt"]
    assert "cannot show NVLink" in files["summary.txt"]


@pytest.mark.slow
def test_interrupted_run_names_its_unfinished_parts(run, monkeypatch, capsys):
    stops_runner = CodePart("import os, time; time.sleep(2); os.kill(os.getppid(), 15); time.sleep(100)")
    monkeypatch.setitem(PARTS, "stops", stops_runner)
    assert run("stops", "passes") == 1
    assert capsys.readouterr().out.splitlines()[-2:] == ["stops    INTERRUPTED", "passes   INTERRUPTED"]


def test_chosen_part_runs_alone(run):
    assert run("passes") == 0


def test_unknown_part_is_rejected_with_the_choices(run, capsys):
    with pytest.raises(SystemExit):
        run("pases")
    assert "Choose from: fails, stuck, passes" in capsys.readouterr().err


@pytest.mark.parametrize(("tools", "installs"), [(("pytest",), []), (("pytest", "absent>=2"), ["absent>=2"])])
def test_only_missing_packages_are_installed(tmp_path, monkeypatch, tools, installs):
    asked = []
    monkeypatch.setattr(packages, "TEST_TOOLS", tools)
    monkeypatch.setattr(subprocess, "call", lambda words: asked.extend(words[words.index(tmp_path) + 1 :]))
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setenv("PYTHONPATH", "")
    packages.provide(tmp_path)
    assert asked == installs
    assert (str(tmp_path) in os.environ["PYTHONPATH"]) == bool(installs)
