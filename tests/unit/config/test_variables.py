"""Warnings about environment variables that have no effect."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

import keepstep
from keepstep.cli.main import run
from keepstep.config.variables import variable_warnings


@pytest.mark.parametrize(
    ("name", "fix"),
    [
        ("KEEPSTEP_SPARE", "did you mean KEEPSTEP_SPARES?"),
        ("KEEPSTEP_NPROC_PER_NOD", "did you mean KEEPSTEP_NPROC_PER_NODE?"),
        ("KEEPSTEP_spares", "did you mean KEEPSTEP_SPARES?"),
        ("keepstep_log_dir", "did you mean KEEPSTEP_LOG_DIR?"),
        ("KEEP_STEP_SPARES", "did you mean KEEPSTEP_SPARES?"),
        ("KEEPSTEP_TOKEN", "did you mean KEEPSTEP_JOB_TOKEN?"),
        ("KEEPSTEP_JOB", "use --job"),
        ("KEEPSTEP_XYZZY", "Keepstep has no such setting"),
    ],
)
def test_misspelt_variable_is_named_without_its_value(name: str, fix: str) -> None:
    assert variable_warnings({name: "secret"}) == [f"the environment variable {name} is ignored: {fix}"]


def test_value_without_effect_is_named() -> None:
    [warning] = variable_warnings({"KEEPSTEP_DISABLE": "true"})
    assert "only 1 turns Keepstep off" in warning
    [warning] = variable_warnings({"KEEPSTEP_EXTENSION": "0"})
    assert "use auto or off" in warning


@pytest.mark.slow
def test_every_variable_in_the_source_is_known() -> None:
    """A command that a worker starts inherits these, and must not warn about them."""
    names = set()
    for path in Path(keepstep.__file__).parent.rglob("*.py"):
        if "KEEPSTEP_" in (source := path.read_text(encoding="utf-8")):
            for node in ast.walk(ast.parse(source)):
                text = node.arg if isinstance(node, ast.keyword) else getattr(node, "value", None)
                if isinstance(text, str) and re.fullmatch(r"KEEPSTEP_[A-Z_]+", text):
                    names.add(text)
    assert {"KEEPSTEP_SLOT", "KEEPSTEP_BOOTSTRAP"} < names
    assert variable_warnings(dict.fromkeys(names, "1") | {"KEEPSTEP_EXTENSION": "off"}) == []


def test_variables_of_other_programs_are_left_alone() -> None:
    names = ["KEEPSTEP_TEST_CUDA", "KEEPSTEP_SERVICE_HOST", "KEEPSTEP_HEAD_PORT_29400_TCP_ADDR", "KEEP_STEPS"]
    assert variable_warnings({**dict.fromkeys(names, "1"), "KEEPSTEP_PORT": "tcp://127.0.0.1:29400"}) == []


def test_commands_warn_and_continue(monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    monkeypatch.setenv("KEEPSTEP_SPARSE", "1")
    assert run(["policy", "show"]) == 0
    assert "warning: the environment variable KEEPSTEP_SPARSE is ignored" in capsys.readouterr().err


def test_log_limits_take_sizes_and_anything_else_is_named():
    assert variable_warnings({"KEEPSTEP_LOG_BYTES": "1GiB", "KEEPSTEP_SHARD_LOG_BYTES": "0"}) == []
    [warning] = variable_warnings({"KEEPSTEP_LOG_BYTES": "plenty"})
    assert warning.startswith("KEEPSTEP_LOG_BYTES must be a size")
