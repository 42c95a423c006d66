"""Read and write a health policy as TOML. Errors are reported with line numbers.

A file's rules precede the built-in ones, except that a rule with a built-in name replaces that rule. With
`defaults = false`, only the file's rules apply.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from keepstep.core.policy.health_report import parse_severity
from keepstep.core.policy.rules import DEFAULT_RULES, Policy, PolicyAction, Rule
from keepstep.errors import UsageError
from keepstep.escaping import has_controls
from keepstep.inputs import files, quantities
from keepstep.inputs.documents import parse_toml
from keepstep.inputs.limits import MAX_SETTINGS_BYTES
from keepstep.inputs.messages import closest, quoted

MAX_BUDGET = 1_000_000
MAX_TEXT_CHARS = 500
DURATION_KEYS = ("window_s", "cooldown_s", "cure_s", "probation_s")
RULE_KEYS = tuple(field.name for field in fields(Rule))
BUDGET_KEYS = ("spares_per_hour", "moves_per_rank_per_hour")
TOP_LEVEL_KEYS = ("dry_run", "defaults", *BUDGET_KEYS)
_DEFAULTS = {field.name: field.default for field in fields(Rule)}
_KEY = re.compile(r"""\s*["']?([A-Za-z0-9_-]+)["']?\s*=""")
_TABLE = re.compile(r"\s*\[{1,2}\s*([A-Za-z_][A-Za-z0-9_-]*)")
_RULE = re.compile(r"\s*\[\[\s*rule\s*\]\]")


@dataclass(frozen=True, slots=True)
class PolicyError:
    """An error in a policy file, with its line number."""

    line: int
    text: str


def read_policy(path: Path) -> Policy:
    """Read a policy file. Raises UsageError for its first error."""
    policy, errors = check_policy(read_text(path), str(path))
    if policy is None:
        more = f" (and {len(errors) - 1} more: keepstep policy check {path})" if len(errors) > 1 else ""
        raise UsageError(f"{path}:{errors[0].line}: {errors[0].text}{more}")
    return policy


def read_text(path: Path) -> str:
    """Read a policy file's text. Raises UsageError if it is unreadable or too large."""
    return files.read_text(path, limit_bytes=MAX_SETTINGS_BYTES)


def check_policy(text: str, file: str = "policy") -> tuple[Policy | None, list[PolicyError]]:
    """Parse the text of a policy file. If it is invalid, return None and all errors in line order."""
    try:
        content = parse_toml(text, "")
    except UsageError as error:
        return None, [_syntax_error(str(error), text)]
    lines = _Lines(text)
    errors: list[PolicyError] = []
    tables = content.pop("rule", [])
    top = _settings(
        content, TOP_LEVEL_KEYS, lambda key, why: errors.append(PolicyError(lines.of(None, key), why))
    )
    if not isinstance(tables, list) or not all(isinstance(table, dict) for table in tables):
        return None, [*errors, PolicyError(lines.of(None, "rule"), "each rule must begin with [[rule]]")]
    rules: list[Rule] = []
    names: dict[str, int] = {}
    for index, table in enumerate(tables):
        name, line = table.get("name"), lines.of(index, "name")
        if isinstance(name, str) and name in names:
            errors.append(
                PolicyError(line, f"two rules are named {name!r}: the first is on line {names[name]}")
            )
            continue
        if isinstance(name, str):
            names[name] = line
        if (rule := _rule(table, index, lines, errors)) is not None:
            rules.append(rule)
    if errors:
        return None, sorted(errors, key=lambda error: error.line)
    if top.pop("defaults", True):
        own = {rule.name: rule for rule in rules}
        builtin = {rule.name for rule in DEFAULT_RULES}
        rules = [rule for rule in rules if rule.name not in builtin]
        rules += [own.get(rule.name, rule) for rule in DEFAULT_RULES]
    origins = {name: f"{file}:{line}" for name, line in names.items()}
    return Policy(rules=tuple(rules), origins=origins, **top), []


def write_policy(policy: Policy) -> str:
    """Return the whole policy as TOML, omitting rule fields that have their default value."""
    # fmt: off
    parts = [
        "# Health policy. The first rule that matches, and has matched for long enough, decides the action.",
        f"dry_run = {json.dumps(policy.dry_run)}",
        f"spares_per_hour = {_toml(policy.spares_per_hour)}",
        f"moves_per_rank_per_hour = {_toml(policy.moves_per_rank_per_hour)}",
        "defaults = false  # use only the rules below; true appends the built-in rules",
    ]
    # fmt: on
    for rule in policy.rules:
        parts += ["", "[[rule]]"]
        for key in RULE_KEYS:
            value = getattr(rule, key)
            if key not in ("name", "action") and value == _DEFAULTS[key]:
                continue
            parts.append(f"{key} = {_toml(value)}")
    return "\n".join(parts) + "\n"


def _toml(value: Any) -> str:
    if value is None:
        return '"auto"'
    if isinstance(value, tuple):
        return f"[{', '.join(map(str, value))}]"
    if isinstance(value, float):
        return repr(value)  # JSON spells infinity differently
    return json.dumps(value, ensure_ascii=False)  # TOML has no surrogate pairs


def _syntax_error(message: str, text: str) -> PolicyError:
    """Move the position in a message of `parse_toml` to the line number. Limits concern the whole file."""
    position = re.search(r" \(at (?:line (\d+), column \d+|end of document)\)", message)
    if position is not None:
        message = message.replace(position[0], "")
    line = 1 if position is None else int(position[1] or max(1, len(text.splitlines())))
    return PolicyError(line, message.lstrip(": ").removeprefix("is "))


def _rule(table: Mapping[str, Any], index: int, lines: _Lines, errors: list[PolicyError]) -> Rule | None:
    """Return the rule, or append its errors and return None."""
    who = f"rule {quoted(table['name'])}" if isinstance(table.get("name"), str) else f"rule {index + 1}"
    before = len(errors)

    def reject(key: str, why: str) -> None:
        errors.append(PolicyError(lines.of(index, key), f"{who}: {why}"))

    missing = (key for key in ("name", "action") if key not in table)
    errors += (PolicyError(lines.of(index, ""), f"{who} has no {key}") for key in missing)
    values = _settings(table, RULE_KEYS, reject)
    try:
        return Rule(**values) if len(errors) == before else None
    except ValueError as error:
        reject(str(error).split()[0], str(error))
        return None


def _settings(
    table: Mapping[str, Any], known: tuple[str, ...], reject: Callable[[str, str], None]
) -> dict[str, Any]:
    """Return the valid settings of a table, and call `reject(key, why)` for the others."""
    values = {}
    for key, value in table.items():
        try:
            if key not in known:
                raise ValueError(_unknown(key, known))
            values[key] = _value(key, value)
        except ValueError as error:
            reject(key, str(error))
    return values


def _unknown(key: str, known: tuple[str, ...]) -> str:
    if key in TOP_LEVEL_KEYS:
        return f"{key} concerns the whole policy: move it above the first [[rule]]"
    names = (*known, "[[rule]]") if known == TOP_LEVEL_KEYS else known
    meant = "[[rule]]" if known == TOP_LEVEL_KEYS and closest(key, ("rule",)) else closest(key, known)
    fix = f"did you mean {meant}?" if meant else f"valid settings are {', '.join(names)}"
    return f"unknown setting {quoted(key)}: {fix}"


def _value(key: str, value: Any) -> Any:
    """Convert one setting. Numbers may be quoted, and durations may have units. Raises ValueError."""
    if key in ("dry_run", "defaults", "over_limit"):
        if not isinstance(value, bool):
            raise ValueError(f"{key} must be true or false, not {quoted(str(value))}")
        return value
    if key == "codes":
        if not isinstance(value, list):
            raise ValueError("codes must be a list of whole numbers, such as [48, 79]")
        return tuple(_integer(code, "each code") for code in value)
    if key in BUDGET_KEYS:
        if str(value).strip().lower() == "auto":
            return None
        return quantities.count(str(value), key, most=MAX_BUDGET)
    if key in ("times", "windows"):
        return _integer(value, key)
    if key in (*DURATION_KEYS, "above"):
        if type(value) in (int, float) and value == value:
            return float(value)
        text = str(value)
        return (
            quantities.number(text, key)
            if key == "above"
            else quantities.duration_s(text, key, bare_unit_s=1.0)
        )
    if not isinstance(value, str) or has_controls(value) or len(value) > MAX_TEXT_CHARS:
        raise ValueError(
            f"{key} must be a line of text, in quotes and of at most {MAX_TEXT_CHARS} characters"
        )
    if key == "name" and not value:
        raise ValueError("name must not be empty")
    if key == "action":
        if (word := value.strip().lower()) not in tuple(PolicyAction):
            raise ValueError(f"action must be one of {', '.join(PolicyAction)}, not {quoted(value)}")
        return PolicyAction(word)
    if key == "severity":
        return parse_severity(value.strip())
    return value.strip().lower() if key == "quarantine" else value


def _integer(value: Any, name: str) -> int:
    return value if type(value) is int else quantities.count(str(value), name, most=sys.maxsize)


class _Lines:
    """Finds the line of each key, which tomllib does not report. Multi-line strings are skipped."""

    def __init__(self, text: str) -> None:
        self._at: dict[tuple[int | None, str], int] = {}
        index, open_quotes = -1, ""
        for number, line in enumerate(text.split("\n"), 1):
            if not open_quotes:
                if _RULE.match(line):
                    index += 1
                    self._at[(index, "")] = number
                elif (found := _KEY.match(line)) is not None:
                    self._at.setdefault((index if index >= 0 else None, found.group(1)), number)
                elif (found := _TABLE.match(line)) is not None:
                    self._at.setdefault((None, found.group(1)), number)
            for mark in ('"""', "'''"):
                if open_quotes in ("", mark) and line.count(mark) % 2:
                    open_quotes = "" if open_quotes else mark

    def of(self, rule: int | None, key: str) -> int:
        """Return the line of a key, or the line of its rule if the key is not found."""
        return self._at.get((rule, key)) or self._at.get((rule, "")) or self._at.get((None, "rule")) or 1
