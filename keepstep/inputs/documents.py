"""Parse users' JSON and TOML, with limits on nesting and on the length of numbers."""

from __future__ import annotations

import json
import re
import tomllib
from typing import Any

from keepstep.errors import UsageError
from keepstep.inputs.files import FilePath, read_text
from keepstep.inputs.limits import MAX_NESTING, MAX_NUMBER_DIGITS

_TOO_DEEP = f"the nesting is deeper than the limit of {MAX_NESTING} levels"
_TOO_LONG = f"a number is longer than the limit of {MAX_NUMBER_DIGITS} digits"
_INTEGER_BOUND = 10**MAX_NUMBER_DIGITS
# tomllib needs quadratic time and memory for a dotted key, so a deep one must be found before parsing.
_DEEP_KEY = re.compile(
    rf"""(?:\.[ \t]*+(?:[\w-]++|"(?>(?:[^"\\\n]++|\\.)*)"|'[^'\n]*+')[ \t]*+){{{MAX_NESTING}}}"""
)


def parse_json(text: str, where: str) -> Any:
    """Parse a JSON document. NaN and Infinity become floats. Raises UsageError, which begins with `where`."""
    try:
        document = json.loads(text)
    except json.JSONDecodeError as error:
        line = f"line {error.lineno}, " if "\n" in text.rstrip() else ""
        problem = error.msg.removesuffix(" at")
        raise UsageError(f"{where}: not valid JSON: {problem} at {line}column {error.colno}") from None
    except (RecursionError, MemoryError, ValueError) as error:
        raise _over_limit(error, where) from None
    _check_limits(document, where)
    return document


def parse_toml(text: str, where: str) -> dict[str, Any]:
    """Parse a TOML document. Raises UsageError, which begins with `where`."""
    if _DEEP_KEY.search(text):
        raise UsageError(f"{where}: {_TOO_DEEP}")
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"{where} is not valid TOML: {error}{_toml_hint(text, str(error))}") from None
    except (RecursionError, MemoryError, ValueError) as error:
        raise _over_limit(error, where) from None
    _check_limits(document, where)
    return document


def read_toml(path: FilePath, *, limit_bytes: int) -> dict[str, Any]:
    """Read a TOML file. Raises UsageError, or MissingFileError if it does not exist."""
    return parse_toml(read_text(path, limit_bytes=limit_bytes), str(path))


def _toml_hint(text: str, error: str) -> str:
    """Return the fix for the common mistakes that tomllib reports only by position."""
    position = re.search(r"at line (\d+)", error)
    line = text.split("\n")[int(position[1]) - 1 if position else -1]
    value = line.partition("=")[2].partition("#")[0].strip()
    if re.search("[\u2018\u2019\u201c\u201d]", line):
        return '; replace the typographic quotes with "'
    if re.search("[\u00a0\u200b\u202f\ufeff]", line):
        return "; remove the no-break space or other invisible character"
    if value.startswith('"') and "\\" in value:
        return "; put text with backslashes in single quotes"
    if value.lower() in ("true", "false"):
        return "" if value.islower() else f"; write {value.lower()}"
    if value and value[0] not in "\"'[{" and error.startswith(("Invalid value", "Expected newline")):
        return "; put the value in quotes"
    return ""


def _over_limit(error: Exception, where: str) -> UsageError:
    """Explain an error with which a parser gave up. A ValueError comes from Python's limit on integers."""
    if isinstance(error, MemoryError):
        return UsageError(f"{where}: the document does not fit in memory")
    return UsageError(f"{where}: {_TOO_DEEP if isinstance(error, RecursionError) else _TOO_LONG}")


def _check_limits(value: Any, where: str, depth: int = 1) -> None:
    if isinstance(value, dict | list):
        if depth > MAX_NESTING:
            raise UsageError(f"{where}: {_TOO_DEEP}")
        for item in value.values() if isinstance(value, dict) else value:
            _check_limits(item, where, depth + 1)
    elif isinstance(value, int) and abs(value) >= _INTEGER_BOUND:
        raise UsageError(f"{where}: {_TOO_LONG}")
