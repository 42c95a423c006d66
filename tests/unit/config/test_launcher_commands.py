"""Launchers and shell scripts are told apart from the Python scripts that run as ranks."""

import pytest

from keepstep.config.script_check import is_command
from keepstep.config.script_scan import launcher_warnings


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("train.sh", "torchrun train.py", True),
        ("train", "#!/usr/bin/env bash\ntorchrun train.py", True),
        ("train", "#!/bin/sh\n'''exec' python \"$0\"\n' '''\nimport torch", False),
        ("train", "#!/usr/bin/python3\na syntax error", False),
        ("sh", "import torch", False),
    ],
)
def test_only_a_file_that_is_not_python_is_a_command(tmp_path, monkeypatch, name, content, expected):
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).write_text(content)
    assert is_command(name, {}) is expected
    assert not is_command(name, {"no_python": "True"})


def test_directory_does_not_hide_a_program(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sh").mkdir()
    assert is_command("sh", {})


@pytest.mark.parametrize(
    ("line", "count"), [("", 1), ("os.environ['RANK'] = '0'", 1), ("os.getenv('RANK')", 0)]
)
def test_script_that_can_only_spawn_its_ranks_gets_a_warning(tmp_path, line, count):
    (tmp_path / "train.py").write_text(f"{line}\nmp.spawn(train, nprocs=2)")
    assert len(launcher_warnings(str(tmp_path / "train.py"))) == count


def test_launcher_after_no_python_gets_the_command_to_use():
    [warning] = launcher_warnings("venv/bin/accelerate", "program")
    assert "use: keepstep run accelerate" in warning
    assert not launcher_warnings("./train", "program")
