"""Tests of `keepstep policy show`, `check` and `test`."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.cli.main import run
from keepstep.config.policy_file import check_policy, read_policy, write_policy
from keepstep.core.policy.replay import replay
from keepstep.core.policy.rules import DEFAULT_RULES, Policy, PolicyAction
from keepstep.errors import UsageError
from keepstep.launcher.policy_lint import unreachable_rules
from keepstep.tools import policy_signals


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
        ("nothing", "not valid JSON"),
        ("[", "one whole JSON object per line"),
        ('{"at_s": 1}', "node, source, kind are missing"),
        ('{"at_s": 1, "source": "x", "kind": "y"}', "node is missing"),
        ('{"at_s": NaN, "node": "a", "source": "x", "kind": "y"}', "at_s must be a finite number"),
        ('{"at_s": 1e999, "node": "a", "source": "x", "kind": "y"}', "at_s must be a finite number"),
        ('{"at_s": "nan", "node": "a", "source": "x", "kind": "y"}', "at_s must be a duration"),
        ('{"at_s": 1, "node": "a", "source": "x", "kind": "y", "slots": 0}', "did you mean slot?"),
        pytest.param('{"at_s": 1' + "0" * 400 + "}", "limit of 100 digits", id="long number"),
        pytest.param("[" * 5000 + "]" * 5000, "limit of 64 levels", id="deep nesting"),
        ('{"node": "a", "source": "x", "kind": "y"}', "at_s is missing"),
        ('{"at_s": 1, "node": "a", "source": "x", "kind": "y", "slot": 0.5}', "slot must be a whole number"),
        (
            '{"at_s": 1, "node": "a", "source": "x", "kind": "y", "severity": "bad"}',
            "severity must be info, warn, critical",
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


RULE = '[[rule]]\nname = "mine"\naction = "drain"\n'
LOST = {"at_s": 90, "node": "a", "source": "kernel", "kind": "xid", "slot": 0, "code": 79}


def events_file(tmp_path: Path, *events: dict) -> str:
    file = tmp_path / "events.jsonl"
    file.write_text("".join(json.dumps(event) + "\n" for event in events))
    return str(file)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_files_saved_on_windows_are_read_or_the_encoding_is_named(
    encoding: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    policy, events = tmp_path / "policy.toml", tmp_path / "events.jsonl"
    policy.write_text(RULE + 'kind = "xid"\nwhy = "défaut"\n', encoding, newline="\r\n")
    events.write_text(json.dumps(LOST | {"node": "é"}, ensure_ascii=False) + "\n", encoding, newline="\r\n")
    for command in (["check", str(policy)], ["test", str(events)]):
        refused = run(["policy", *command]) == 2
        assert refused == (encoding == "cp1252") == ("save the file as UTF-8" in capsys.readouterr().err)
    if encoding != "cp1252":
        assert run(["policy", "test", str(events), "--policy", str(policy)]) == 0
        assert "mine: xid 79 on slot 0 of é, seen by kernel (défaut)" in capsys.readouterr().out


def test_rules_accept_typed_durations_and_counts() -> None:
    typed = (
        'window_s = "10min"\ncooldown_s = 01:00:00\ncure_s = "2 days"\ntimes = "1,000"\nseverity = "Warning"'
    )
    plain = 'window_s = 600\ncooldown_s = 3600\ncure_s = 172800\ntimes = 1000\nseverity = "warn"'
    policy, errors = check_policy(f'spares_per_hour = "2,048"\n{RULE}{typed}')
    assert not errors and policy == check_policy(f"spares_per_hour = 2048\n{RULE}{plain}")[0]


@pytest.mark.parametrize(
    ("text", "line", "why"),
    [
        (RULE + 'window_s = "soon"', 4, "window_s must be a duration"),
        (RULE + "above = nan", 4, "above must be a number"),
        (RULE + "window = 5", 4, "did you mean window"),
        (RULE + "dry_run = true", 4, "move it above the first [[rule]]"),
        ('dry_run = true\n[[rules]]\nname = "a"', 2, "did you mean [[rule]]?"),
        pytest.param(RULE + "above = 1" + "0" * 400, 1, "limit of 100 digits", id="long number"),
        pytest.param("a = " + "[" * 5000, 1, "limit of 64 levels", id="deep nesting"),
    ],
)
def test_policy_errors_name_the_fix(text: str, line: int, why: str) -> None:
    _, (error,) = check_policy(text)
    assert error.line == line and why in error.text


def test_written_policy_keeps_any_text_and_number() -> None:
    policy = Policy(rules=(replace(DEFAULT_RULES[0], why='\U0001f525\u00a0"hot" \\', above=float("inf")),))
    assert check_policy(write_policy(policy)) == (policy, [])


@pytest.mark.parametrize(("command", "limit"), [("check", "1 MiB"), ("test", "256 MiB")])
def test_huge_file_is_refused(
    command: str, limit: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with (tmp_path / "huge").open("wb") as file:
        file.truncate(2 << 30)
    assert run(["policy", command, file.name]) == 2
    assert f"limit of {limit}" in capsys.readouterr().err


@pytest.mark.parametrize(("limit", "unit"), [("MAX_LINES", "lines"), ("MAX_SLOTS_PER_NODE", "slots")])
def test_too_many_signals_are_refused_before_any_decision(
    limit: str, unit: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(policy_signals, limit, 2)
    assert run(["policy", "test", events_file(tmp_path, *(LOST | {"slot": slot} for slot in range(3)))]) == 2
    printed = capsys.readouterr()
    assert f"limit of 2 {unit}" in printed.err and not printed.out


def test_signals_exported_from_a_table_give_the_same_decisions(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["policy", "test", events_file(tmp_path, LOST), "--json"]) == 0
    clean = capsys.readouterr().out
    exported = LOST | {"at_s": "1min30s", "slot": "0", "code": 79.0, "severity": "WARNING", "ticket": 5}
    exported |= {"detail": None, "value": float("nan"), "rank": ""}
    assert run(["policy", "test", events_file(tmp_path, exported, exported), "--json"]) == 0
    printed = capsys.readouterr()
    assert printed.out == clean and printed.err.count("ignoring the unknown field 'ticket'") == 1


def test_replay_shows_control_characters(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["policy", "test", events_file(tmp_path, LOST | {"detail": "[/b] \x1b[2J\nnext"})]) == 0
    (line,) = capsys.readouterr().out.splitlines()
    assert r"[/b] \x1b[2J\nnext" in line


def test_replay_reports_progress_for_every_signal(tmp_path: Path) -> None:
    recording = policy_signals.Recording(Path(events_file(tmp_path, LOST, LOST, LOST)))
    steps: list[int] = []
    assert len(list(replay(Policy(), recording, lambda: steps.append(1)))) == 1
    assert len(steps) == len(recording) == 3


@pytest.mark.parametrize("setting", ['source = "Prometheus"', 'kind = "XID"'])
def test_replay_warns_like_check(
    setting: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("policy.toml").write_text(RULE + setting)
    assert run(["policy", "check", "policy.toml"]) == 0
    (warning,) = capsys.readouterr().err.splitlines()
    assert warning.startswith("policy.toml:2: rule 'mine' is unreachable")
    assert run(["policy", "test", events_file(tmp_path, LOST), "--policy", "policy.toml"]) == 0
    assert warning in capsys.readouterr().err


def test_empty_recording_is_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["policy", "test", events_file(tmp_path)]) == 0
    assert "contains no signals" in capsys.readouterr().err
