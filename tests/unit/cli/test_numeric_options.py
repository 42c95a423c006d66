"""Numeric options of all commands use the shared parsers."""

from __future__ import annotations

import math

import pytest

from keepstep.cli.main import COMMANDS, command_of, run
from keepstep.client.log_query import parse_since
from keepstep.errors import UsageError


@pytest.mark.parametrize(
    ("command", "arguments", "key", "value"),
    [
        ("migrate", ["--rank", "2,048"], "rank", 2048),
        ("migrate", ["--rank", "0", "--wait", "2 minutes"], "wait", 120),
        ("drain", ["n0", "--wait", "1.5"], "wait", 1.5),
        ("drain", ["n0", "--wait", "inf"], "wait", math.inf),
        ("replicas", ["--limit", "00:10:00"], "limit", 600),
        ("prove", ["--limit", "1h", "train.py"], "limit", 3600),
    ],
)
def test_option_takes_shared_spellings(command: str, arguments: list[str], key: str, value: float) -> None:
    assert command_of(command).make_context(command, arguments).params[key] == value


def test_every_numeric_parameter_refuses_a_decimal_comma() -> None:
    commands = [command_of(name) for name in COMMANDS]
    commands += [inner for outer in commands for inner in getattr(outer, "commands", {}).values()]
    numeric = [
        one for command in commands for one in command.params if one.type.name.startswith(("int", "float"))
    ]
    assert len(numeric) > 10
    for parameter in numeric:
        with pytest.raises(UsageError, match=r"must be .*, not '1,5'"):
            parameter.type("1,5")


def test_range_is_still_checked(capsys) -> None:
    assert run(["replicas", "--ranks", "5,000"]) == 2
    assert "1<=x<=4096" in capsys.readouterr().err


def test_since_takes_any_duration_with_units() -> None:
    for text in ("90m", "90min", "1h30min", "1.5 hours ago"):
        assert parse_since(text, 10_000.0) == 4600 * 10**9
    assert parse_since("1970-01-02T00:00Z", 0.0) == parse_since("19700102T000000Z", 0.0) == 86_400 * 10**9
