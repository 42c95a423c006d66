"""Calling a scheduler's commands."""

from __future__ import annotations

import pytest

from keepstep.platforms.api import SchedulerError, call_scheduler


def test_input_and_output() -> None:
    assert call_scheduler(["cat"], stdin="812\n") == "812"


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["no-such-scheduler"], "no-such-scheduler was not found"),
        (["/"], "cannot run /: Permission denied"),
        (["sh", "-c", "exit 3"], "sh failed: exit code 3"),
        (
            ["sh", "-c", "printf 'sh: error: QOS\\nsh: error: denied\\n' >&2; exit 1"],
            "sh failed: QOS; denied",
        ),
    ],
)
def test_failure_is_one_line(command: list[str], message: str) -> None:
    with pytest.raises(SchedulerError, match=message):
        call_scheduler(command)


def test_deadline() -> None:
    with pytest.raises(SchedulerError, match="did not answer") as raised:
        call_scheduler(["sleep", "600"], timeout_s=0.05)
    assert raised.value.timed_out
