"""Expand and abbreviate Slurm's hostlist expressions, such as `gpu[01-16,20],login`."""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Iterable

from keepstep.inputs.messages import quoted

MAX_NAME_CHARS = 255

_ITEM = re.compile(r"(?>(?:[^\[\],\s]++|\[[^\[\]]*+\])+)")
_BRACKETS = re.compile(r"\[([^\]]*)\]")
_RANGE = re.compile(r"([0-9]{1,18})(?:-([0-9]{1,18}))?")
_NUMBERED = re.compile(r"(.*?)([0-9]{1,18})")


class HostlistError(ValueError):
    """The expression is malformed."""


class TooManyNamesError(HostlistError):
    """The expression stands for more names than the caller allows."""


def expand(expression: str, limit: int) -> list[str]:
    """Return the names in order. Sizes are checked before any name is built. Raises HostlistError."""
    if re.search(r"[\[\]]", _ITEM.sub("", expression)):
        raise HostlistError(f"{quoted(expression)} has unbalanced brackets: write a range as in gpu[01-16]")
    names: list[str] = []
    for item in _ITEM.findall(expression):
        parts = _BRACKETS.split(item)
        ranges = [[_range(text) for text in part.split(",")] for part in parts[1::2]]
        digits = sum(max(max(width, len(str(span[-1]))) for span, width in one) for one in ranges)
        if digits + sum(map(len, parts[::2])) > MAX_NAME_CHARS:
            raise HostlistError(f"{quoted(item)} is longer than the limit of {MAX_NAME_CHARS} characters")
        if len(names) + math.prod(sum(len(span) for span, _ in one) for one in ranges) > limit:
            raise TooManyNamesError(item)
        choices = [[part] for part in parts]
        choices[1::2] = [[f"{number:0{width}}" for span, width in one for number in span] for one in ranges]
        names += map("".join, itertools.product(*choices))
    return names


def abbreviate(names: Iterable[str]) -> str:
    """Return an expression that expands to `names`, in sorted order."""
    plain: list[str] = []
    numbered: dict[str, list[str]] = {}
    for name in names:
        if found := _NUMBERED.fullmatch(name):
            numbered.setdefault(found[1], []).append(found[2])
        else:
            plain.append(name)
    for prefix, numbers in numbered.items():
        runs: list[list[str]] = []
        for number in sorted(numbers, key=lambda text: (len(text), text)):
            if runs and number == f"{int(runs[-1][-1]) + 1:0{len(runs[-1][0])}}":
                runs[-1].append(number)
            else:
                runs.append([number])
        spans = ",".join(run[0] if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)
        plain.append(f"{prefix}[{spans}]" if len(numbers) > 1 else prefix + spans)
    return ",".join(sorted(plain))


def _range(text: str) -> tuple[range, int]:
    """Return the numbers of a range, and the width to which they are padded with zeros."""
    found = _RANGE.fullmatch(text.strip())
    if not found:
        raise HostlistError(f"{quoted(text)} is not a number or a range: write it as in gpu[01-16,20]")
    first, last = int(found[1]), int(found[2] or found[1])
    if last < first:
        raise HostlistError(f"the range {quoted(text)} runs backwards: put the smaller number first")
    return range(first, last + 1), len(found[1])
