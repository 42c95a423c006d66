"""Read and write a health policy as TOML. Errors are reported with line numbers.

A file's rules precede the built-in ones, except that a rule with a built-in name replaces that rule. With
`defaults = false`, only the file's rules apply.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from keepstep.core.policy.rules import DEFAULT_RULES, Policy, PolicyAction, Rule
from keepstep.errors import UsageError, in_short

MAX_FILE_BYTES = 1 << 20
FLOAT_KEYS = ("above", "window_s", "cooldown_s", "cure_s")
INT_KEYS = ("times", "windows")
RULE_KEYS = tuple(field.name for field in fields(Rule))
TOP_LEVEL_KEYS = {"dry_run": bool, "defaults": bool, "spares_per_hour": int, "moves_per_rank_per_hour": int}
_DEFAULTS = {field.name: field.default for field in fields(Rule)}
_KEY = re.compile(r"""\s*["']?([A-Za-z0-9_-]+)["']?\s*=""")
_RULE = re.compile(r"\s*\[\[\s*rule\s*\]\]")


@dataclass(frozen=True, slots=True)
class PolicyError:
    """An error in a policy file, with its line number."""

    line: int
    text: str


def read_policy(path: Path) -> Policy:
    """Read a policy file. Raises UsageError for its first error."""
    policy, errors = check_policy(read_text(path))
    if policy is None:
        more = f" (and {len(errors) - 1} more: keepstep policy check {path})" if len(errors) > 1 else ""
        raise UsageError(f"{path}:{errors[0].line}: {errors[0].text}{more}")
    return policy


def read_text(path: Path) -> str:
    """Read a policy file's text. Raises UsageError if it is unreadable or too large."""
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
        if len(data) > MAX_FILE_BYTES:
            raise UsageError(f"{path} is larger than {MAX_FILE_BYTES >> 20} MiB, the limit for a policy file")
        return data.decode()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"cannot read {path}: {in_short(error)}") from None


def check_policy(text: str) -> tuple[Policy | None, list[PolicyError]]:
    """Parse a policy. If it is invalid, return None and all errors in line order."""
    try:
        content = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        where = re.search(r"line (\d+)", str(error))
        line = int(where.group(1)) if where else len(text.splitlines())
        return None, [PolicyError(max(1, line), f"not valid TOML: {str(error).split(' (at ')[0]}")]
    lines = _Lines(text)
    errors = [*_top_level_errors(content, lines)]
    tables = content.get("rule", [])
    if not isinstance(tables, list) or not all(isinstance(table, dict) for table in tables):
        return None, [*errors, PolicyError(lines.of(None, "rule"), "each rule must begin with [[rule]]")]
    rules: list[Rule] = []
    names: dict[str, int] = {}
    for index, table in enumerate(tables):
        wrong = list(_rule_errors(table, index, lines))
        name = table.get("name")
        if isinstance(name, str) and name in names:
            text_ = f"two rules are named {name!r}: the first is on line {names[name]}"
            wrong.append(PolicyError(lines.of(index, "name"), text_))
        elif isinstance(name, str):
            names[name] = lines.of(index, "name")
        if not wrong:
            try:
                rules.append(_rule(table))
            except ValueError as error:
                key = str(error).split()[0]
                wrong.append(PolicyError(lines.of(index, key), f"rule {name!r}: {error}"))
        errors += wrong
    if errors:
        return None, sorted(errors, key=lambda error: error.line)
    top = {key: content[key] for key in TOP_LEVEL_KEYS if key in content and key != "defaults"}
    if content.get("defaults", True):
        own = {rule.name: rule for rule in rules}
        builtin = {rule.name for rule in DEFAULT_RULES}
        rules = [rule for rule in rules if rule.name not in builtin]
        rules += [own.get(rule.name, rule) for rule in DEFAULT_RULES]
    return Policy(rules=tuple(rules), **top), []


def lines_of_rules(text: str) -> dict[str, int]:
    """Return the line of each rule's name in a valid file."""
    lines = _Lines(text)
    tables = tomllib.loads(text).get("rule", [])
    return {table["name"]: lines.of(index, "name") for index, table in enumerate(tables)}


def write_policy(policy: Policy) -> str:
    """Return the whole policy as TOML, omitting rule fields that have their default value."""
    # fmt: off
    parts = [
        "# Health policy. The first rule that matches, and has matched for long enough, decides the action.",
        f"dry_run = {json.dumps(policy.dry_run)}",
        f"spares_per_hour = {policy.spares_per_hour}",
        f"moves_per_rank_per_hour = {policy.moves_per_rank_per_hour}",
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
    if isinstance(value, tuple):
        return f"[{', '.join(map(str, value))}]"
    return json.dumps(str(value) if isinstance(value, str) else value)


def _top_level_errors(content: Mapping[str, Any], lines: _Lines) -> Iterator[PolicyError]:
    for key, value in content.items():
        line = lines.of(None, key)
        if key == "rule":
            continue
        if key not in TOP_LEVEL_KEYS:
            yield PolicyError(
                line, f"unknown setting {key!r}: valid settings are {', '.join(TOP_LEVEL_KEYS)} and [[rule]]"
            )
        elif TOP_LEVEL_KEYS[key] is bool and not isinstance(value, bool):
            yield PolicyError(line, f"{key} must be true or false")
        elif TOP_LEVEL_KEYS[key] is int and (type(value) is not int or not 0 <= value <= 1_000_000):
            yield PolicyError(line, f"{key} must be a whole number, 0 or more")


def _rule_errors(table: Mapping[str, Any], index: int, lines: _Lines) -> Iterator[PolicyError]:
    who = f"rule {table['name']!r}" if isinstance(table.get("name"), str) else f"rule {index + 1}"
    for key in ("name", "action"):
        if key not in table:
            yield PolicyError(lines.of(index, ""), f"{who} has no {key}")
    for key, value in table.items():
        if (text := _value_error(key, value)) is not None:
            yield PolicyError(lines.of(index, key), f"{who}: {text}")


def _value_error(key: str, value: Any) -> str | None:
    """Check the type of one rule field. Return an error message, or None."""
    if key not in RULE_KEYS:
        return f"unknown setting {key!r}: valid settings are {', '.join(RULE_KEYS)}"
    if key == "action":
        acts = [act.value for act in PolicyAction]
        return None if value in acts else f"action must be one of {', '.join(acts)}, not {value!r}"
    if key == "codes":
        whole = isinstance(value, list) and all(type(code) is int for code in value)
        return None if whole else "codes must be a list of whole numbers"
    if key == "over_limit":
        return None if isinstance(value, bool) else "over_limit must be true or false"
    if key in INT_KEYS:
        return None if type(value) is int else f"{key} must be a whole number"
    if key in FLOAT_KEYS:
        number = type(value) in (int, float) and value == value
        return None if number else f"{key} must be a number"
    plain = isinstance(value, str) and value.isprintable() and len(value) <= 500 and (value or key != "name")
    return None if plain else f"{key} must be a line of text"


def _rule(table: Mapping[str, Any]) -> Rule:
    values: dict[str, Any] = {
        key: float(value) if key in FLOAT_KEYS else value for key, value in table.items()
    }
    values["action"] = PolicyAction(values["action"])
    if "codes" in values:
        values["codes"] = tuple(values["codes"])
    return Rule(**values)


class _Lines:
    """Finds the line of each key, which tomllib does not report. Multi-line strings are skipped."""

    def __init__(self, text: str) -> None:
        self._at: dict[tuple[int | None, str], int] = {}
        index, quoted = -1, ""
        for number, line in enumerate(text.splitlines(), 1):
            if not quoted:
                if _RULE.match(line):
                    index += 1
                    self._at[(index, "")] = number
                elif (found := _KEY.match(line)) is not None:
                    self._at.setdefault((index if index >= 0 else None, found.group(1)), number)
            for mark in ('"""', "'''"):
                if quoted in ("", mark) and line.count(mark) % 2:
                    quoted = "" if quoted else mark

    def of(self, rule: int | None, key: str) -> int:
        """Return the line of a key, or the line of its rule if the key is not found."""
        return self._at.get((rule, key)) or self._at.get((rule, "")) or self._at.get((None, "rule")) or 1
