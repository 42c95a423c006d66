"""The launcher expects `keepstep.init()` only from a script that has no other way to join its peers."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.config.script_scan import calls_init, is_python_program


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import keepstep; keepstep.init()  # instead of dist.init_process_group", True),
        ("import keepstep as ks; ks.init()", True),
        ("from keepstep import init; init()", True),
        ("from keepstep import init as start; start()", True),
        ("import wandb; wandb.init()", False),
        ("from ray import init; init()", False),
        ("keepstep.init() if args.protected else dist.init_process_group()", False),
        ("keepstep.init() if args.protected else init_process_group()", False),
        ("keepstep.init(", False),
    ],
)
def test_calls_init(tmp_path: Path, source: str, expected: bool) -> None:
    script = tmp_path / "train.py"
    script.write_text(source)
    assert calls_init(script) is expected


@pytest.mark.parametrize(
    ("first_line", "expected"),
    [("#!/usr/bin/env python3", True), ("#!/bin/bash", False), ("python x", False)],
)
def test_is_python_program(tmp_path: Path, first_line: str, expected: bool) -> None:
    (tmp_path / "run").write_text(f"{first_line}\npython train.py\n")
    assert is_python_program(str(tmp_path / "run")) is expected
    assert is_python_program("python3.12") and not is_python_program("bash")
