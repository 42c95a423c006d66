"""Tests of `keepstep policy show`, `check` and `test`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from keepstep.cli.main import run
from keepstep.config.policy_file import check_policy, read_policy, write_policy
from keepstep.core.policy.rules import DEFAULT_RULES, Policy, PolicyAction
from keepstep.errors import UsageError
from keepstep.tools.policy_lint import unreachable_rules


def test_show_output_passes_check_and_round_trips(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["policy", "show"]) == 0
    file = tmp_path / "policy.toml"
    file.write_text(capsys.readouterr().out)
    assert run(["policy", "check", str(file)]) == 0
    assert f"{len(DEFAULT_RULES)} rules" in capsys.readouterr().out
    assert read_policy(file) == Policy()


def test_file_rules_come_first_and_replace_builtin_rules_by_name() -> None:
    text = """
dry_run = true
[[rule]]
name = "mine"
action = "alert"
kind = "noise"
[[rule]]
name = "xid-lost"
action = "alert"
codes = [79]
kind = "xid"
"""
    policy, errors = check_policy(text)
    assert policy is not None and not errors and policy.dry_run
    assert [rule.name for rule in policy.rules[:2]] == ["mine", "xid-lost"]
    assert policy.rules[1].action is PolicyAction.ALERT and len(policy.rules) == len(DEFAULT_RULES) + 1
    alone, _ = check_policy("defaults = false\n" + text)
    assert alone is not None and len(alone.rules) == 2


FAULTY = '''dry_run = "no"
spares = 3
[[rule]]
name = "a"
action = "move"
why = """
several = lines
"""
[[rule]]
name = "b"
action = "alert"
times = 0
[[rule]]
action = "alert"
codes = "79"
[[rule]]
name = "b"
action = "alert"
severity = "awful"
'''


def test_check_reports_every_error_with_line_number(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "policy.toml"
    file.write_text(FAULTY)
    assert run(["policy", "check", str(file)]) == 2
    printed = capsys.readouterr().err.splitlines()
    expected = [
        (1, "dry_run must be true or false"),
        (2, "unknown setting 'spares'"),
        (5, "rule 'a': action must be one of migrate, drain"),
        (6, "rule 'a': why must be a line of text"),
        (12, "rule 'b': times must be at least 1, not 0"),
        (13, "rule 3 has no name"),
        (15, "rule 3: codes must be a list"),
        (17, "two rules are named 'b': the first is on line 10"),
    ]
    assert len(printed) == len(expected)
    for line, (number, text) in zip(printed, expected, strict=True):
        assert line.startswith(f"{file}:{number}: ") and text in line
    with pytest.raises(UsageError, match=r"policy.toml:1: .*and 7 more"):
        read_policy(file)


def test_check_reports_unreachable_rules_and_none_is_builtin(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert not list(unreachable_rules(Policy()))
    rules = {
        "typo": 'source = "nvml"\nkind = "temprature"',
        "unknown": 'source = "nvlm"',
        "too-fast": 'source = "nvml"\nkind = "temperature"\nabove = 80\ntimes = 9\nwindow_s = 10',
        "first": 'kind = "xid"\ncodes = [13, 31]',
        "second": 'kind = "xid"\ncodes = [31]',
        "good": 'kind = "my-check"',
    }
    file = tmp_path / "policy.toml"
    text = "".join(f'[[rule]]\nname = "{name}"\naction = "alert"\n{rest}\n' for name, rest in rules.items())
    file.write_text(text)
    assert run(["policy", "check", str(file)]) == 0
    printed = capsys.readouterr().err.splitlines()
    expected = [(2, "typo", "nvml sends no 'temprature'"), (7, "unknown", "no source 'nvlm'"),
                (11, "too-fast", "9 readings within 10 s"), (24, "second", "the earlier rule 'first' takes every signal")]  # fmt: skip
    for line, (number, name, why) in zip(printed, expected, strict=True):
        assert line.startswith(f"{file}:{number}: rule '{name}' is unreachable: ") and why in line


@pytest.mark.parametrize(
    ("text", "line"), [("a = 1\nb = [1,\n", 2), ("x = \n", 1), ("rule = 3\n", 1), ("[[rule]\n", 1)]
)
def test_invalid_toml_or_rule_list_has_a_line_number(text: str, line: int) -> None:
    policy, errors = check_policy(text)
    assert policy is None and errors[0].line == line


def test_written_policy_round_trips(tmp_path: Path) -> None:
    policy = Policy(rules=DEFAULT_RULES[3:5], dry_run=True, spares_per_hour=1, moves_per_rank_per_hour=0)
    assert check_policy(write_policy(policy)) == (policy, [])


def test_replay_prints_decisions_and_reasons(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    xid = {"source": "kernel", "kind": "xid", "severity": "critical", "slot": 0}
    slow = {"source": "straggler", "kind": "slow_rank", "slot": 1, "value": 1.2}
    lines = [
        {"at_s": 0.0, "node": "a", **xid, "code": 13},
        *({"at_s": at_s, "node": "a", **slow} for at_s in (1.0, 12.0)),
        {"at_s": 20.0, "node": "a", **xid, "code": 79},
        *({"at_s": at_s, "node": "b", **slow, "rank": 1} for at_s in (100.0, 112.0)),
    ]
    file = tmp_path / "events.jsonl"
    file.write_text("\n".join(map(json.dumps, lines)))
    assert run(["policy", "test", str(file)]) == 0
    printed = capsys.readouterr().out.splitlines()
    assert ["ignore;" in printed[0], "migrate rank 1;" in printed[1], "rebuild rank 0;" in printed[2]] == [
        True
    ] * 3
    assert "no migrate rank 1, because migrating rank 1 did not help" in printed[3] and len(printed) == 4
    assert "slow_rank 1.2 on slot 1 of a, seen by straggler" in printed[1]
    assert run(["policy", "test", str(file), "--json"]) == 0
    decisions = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [one["did"] for one in decisions] == ["ignore", "migrate", "rebuild", "alert"]


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("nothing", "not a recorded signal"),
        ('{"at_s": 1}', "required keyword"),
        ('{"node": "a", "source": "x", "kind": "y"}', "at_s' is missing"),
        ('{"at_s": 1, "node": "a", "source": "x", "kind": "y", "slot": "0"}', "slot cannot be '0'"),
        (
            '{"at_s": 1, "node": "a", "source": "x", "kind": "y", "severity": "bad"}',
            "severity must be one of",
        ),
    ],
)
def test_invalid_signal_is_rejected_with_line_number(
    line: str, why: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "events.jsonl"
    file.write_text(line)
    assert run(["policy", "test", str(file)]) == 2
    printed = capsys.readouterr().err
    assert f"{file}:1: " in printed and why in printed
