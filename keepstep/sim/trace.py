"""Failure traces in CSV or JSON Lines format (see docs/guides/cost-estimates.md).

The bundled sample has the causes and counts published for Llama 3. Times and ranks were not published and are
random.
"""

from __future__ import annotations

import csv
import io
import json
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from keepstep.errors import UsageError, in_short
from keepstep.sim.rates import CAUSES

SAMPLE = "llama3"
SAMPLE_FILE = Path(__file__).with_name("llama3.csv")
SAMPLE_DAYS, SAMPLE_RANKS = 54, 16_384
KINDS = ("process", "device", "hang", "link", "node", "bug")
COLUMNS = ("time_h", "kind", "cause", "rank", "repair_h")
_KIND_OF = {cause.lower(): kind for cause, kind, _ in CAUSES}


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """One failure. `time_h` is in hours since the start of the trace. `rank` and `repair_h` are optional."""

    time_h: float
    kind: str
    cause: str
    rank: int | None = None
    repair_h: float | None = None


def load(path: Path) -> list[Failure]:
    """Load the failures, sorted by time. "llama3" selects the sample. Raises UsageError with the line number."""
    if str(path) == SAMPLE and not path.exists():
        path = SAMPLE_FILE
    try:
        text = path.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"cannot read {path}: {in_short(error)}") from None
    rows = _json_rows(text) if text.lstrip().startswith("{") else _csv_rows(text)
    found: list[Failure] = []
    number = 1
    try:
        for line, row in rows:
            number = line
            found.append(_failure(row))
    except (ValueError, TypeError, csv.Error, RecursionError) as error:
        raise UsageError(f"{path}:{number}: {error}") from None
    if not found:
        raise UsageError(f"{path} has no failures; its columns are {', '.join(COLUMNS)}")
    return sorted(found, key=lambda failure: failure.time_h)


def _csv_rows(text: str) -> Iterable[tuple[int, Mapping[str, Any]]]:
    reader = csv.DictReader(io.StringIO(text), strict=True)
    _check_columns(reader.fieldnames or ())
    for row in reader:
        if None in row:
            raise ValueError(f"more values than columns in the row with time_h {row['time_h']!r}")
        yield reader.line_num, {name: value for name, value in row.items() if value}


def _json_rows(text: str) -> Iterable[tuple[int, Mapping[str, Any]]]:
    for number, line in enumerate(text.splitlines(), 1):
        if line.strip():
            try:
                row = json.loads(line)
            except ValueError as error:
                yield number, {"": f"not a JSON object: {error}"}
                return
            yield number, row if isinstance(row, dict) else {"": "not a JSON object"}


def _check_columns(names: Iterable[str]) -> None:
    unknown = [name for name in names if name not in COLUMNS]
    if unknown:
        raise ValueError(f"unknown column {unknown[0]!r}; known: {', '.join(COLUMNS)}")


def _failure(row: Mapping[str, Any]) -> Failure:
    if "" in row:
        raise ValueError(row[""])
    _check_columns(row)
    if "time_h" not in row:
        raise ValueError("time_h is missing (hours since the start of the trace)")
    cause = str(row.get("cause", ""))
    kind = str(row.get("kind", _KIND_OF.get(cause.lower(), "")))
    if kind not in KINDS:
        raise ValueError(
            f"kind is {kind!r}; expected one of: {', '.join(KINDS)} (optional if the cause is a known one)"
        )
    rank = row.get("rank")
    return Failure(
        time_h=_number(row, "time_h"),
        kind=kind,
        cause=cause or kind,
        rank=None if rank is None else _integer(rank),
        repair_h=_number(row, "repair_h") if row.get("repair_h") is not None else None,
    )


def _number(row: Mapping[str, Any], name: str) -> float:
    try:
        value = float(row[name])
    except (TypeError, ValueError):
        value = math.nan
    if not 0 <= value < math.inf:
        raise ValueError(f"{name} must be a non-negative number, not {row[name]!r}")
    return value


def _integer(value: Any) -> int:
    if isinstance(value, bool) or not str(value).isdecimal():
        raise ValueError(f"rank must be a non-negative integer, not {value!r}")
    return int(value)


def sample(seed: int = 3) -> str:
    """Generate the bundled sample: `python -c "from keepstep.sim.trace import sample; print(sample(),
    end='')"`.
    """
    rng = Random(seed)
    causes = [(cause, kind) for cause, kind, count in CAUSES for _ in range(count)]
    rng.shuffle(causes)
    times = sorted(rng.uniform(0, SAMPLE_DAYS * 24) for _ in causes)
    lines = [
        f"{time_h:.3f},{kind},{cause},{rng.randrange(SAMPLE_RANKS)}"
        for time_h, (cause, kind) in zip(times, causes, strict=True)
    ]
    return "\n".join([",".join(COLUMNS[:4]), *lines]) + "\n"
