"""The examples and limits in docs/reference/input.md are true."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path

import pytest

from keepstep.config.settings import resolve
from keepstep.errors import UsageError
from keepstep.inputs import limits, quantities

PAGE = (Path(__file__).resolve().parents[3] / "docs/reference/input.md").read_text(encoding="utf-8")
ROWS = {cells[0]: cells[1:] for cells in (row.split(" | ") for row in re.findall(r"(?m)^\| (.*) \|$", PAGE))}


@pytest.mark.parametrize(
    ("kind", "parse"),
    [
        ("Duration", quantities.duration_s),
        ("Count", partial(quantities.count, most=10**6)),
        ("Price", quantities.money),
        ("Percentage", partial(quantities.percentage, bare="percent")),
        ("Size", quantities.size_bytes),
    ],
)
def test_spellings(kind: str, parse) -> None:
    accepted, refused = (re.findall("`(.*?)`", cell) for cell in ROWS[kind])
    assert all(parse(text, kind) > 0 for text in accepted)
    for text in refused:
        with pytest.raises(UsageError):
            parse(text, kind)


def test_settings_example(tmp_path: Path) -> None:
    [example] = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)
    (tmp_path / "keepstep.toml").write_text(example)
    assert resolve({}, {}, tmp_path)["timeouts"] == {"members": 1800}


def test_limits() -> None:
    for row, size in {
        "Settings file, policy file": limits.MAX_SETTINGS_BYTES,
        "Token, key, certificate": limits.MAX_PEM_BYTES,
        "Failover state": limits.MAX_FAILOVER_STATE_BYTES,
        "Failure trace": limits.MAX_TRACE_BYTES,
        "Events for `keepstep policy test`": limits.MAX_EVENTS_BYTES,
        "Line of a trace or of events": limits.MAX_LINE_BYTES,
    }.items():
        assert ROWS[row][0].startswith(limits.format_bytes(size)), row
    assert ROWS["Nesting in JSON and TOML"] == [f"{limits.MAX_NESTING} levels"]
