"""A worker asks for a restart in place by its exit code, which it must take from a decision of `core`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import keepstep
from keepstep.exit_codes import EXIT_RESTART_IN_PLACE

PACKAGE = Path(keepstep.__file__).parent
# The agent only compares a worker's exit code with the constant.
EXEMPT = ("core/", "exit_codes.py", "agent/")
DECIDES = re.compile(
    r"EXIT_RESTART_IN_PLACE"
    rf"|(status=|exit\(|exit_now\(){EXIT_RESTART_IN_PLACE}\b"
    r"|\bRestart\((?!\))"  # without arguments, it is the pattern of a `case`
)


@pytest.mark.parametrize(
    ("source", "decides"),
    [
        ("session.terminate(reason, status=exit_codes.EXIT_RESTART_IN_PLACE)", True),
        ("session.terminate(reason, status=81)", True),
        ("restart = takeover.Restart(\n    reason\n)", True),
        ("case takeover.Restart() as restart:", False),
        ("session.terminate(restart.reason, status=restart.exit_status)", False),
    ],
)
def test_decision_to_restart_is_recognized(source: str, decides: bool) -> None:
    assert bool(DECIDES.search(source)) == decides


@pytest.mark.slow
def test_only_core_decides_a_restart_in_place() -> None:
    names = [path.relative_to(PACKAGE).as_posix() for path in PACKAGE.rglob("*.py")]
    deciding = [name for name in names if DECIDES.search((PACKAGE / name).read_text(encoding="utf-8"))]
    assert "core/worker/takeover.py" in deciding
    outside = [name for name in deciding if not name.startswith(EXEMPT)]
    assert not outside, "add a rule to core/worker/ that returns a Restart, and exit with its exit_status"
