"""Spellings of typed values, and refusals that name the fix."""

from __future__ import annotations

import pytest

from keepstep.errors import UsageError
from keepstep.inputs.quantities import count, duration_s, money, number, percentage, size_bytes

PARSERS = {
    "duration": lambda text: duration_s(text, "--x"),
    "count": lambda text: count(text, "--x", most=10_000_000),
    "money": lambda text: money(text, "--x"),
    "number": lambda text: number(text, "--x"),
    "number with comma": lambda text: number(text, "--x", decimal_comma=True),
    "size": lambda text: size_bytes(text, "--x"),
    "percentage": lambda text: percentage(text, "--x", bare="percent"),
}


@pytest.mark.parametrize(
    ("kind", "value", "spellings"),
    [
        ("duration", 10_800, ["3h", "3 hours", "3hr", "3 Hrs", "03:00:00", "0-03:00", "PT3H", "10,800s"]),
        ("duration", 900, ["15mins", "15 MIN", "0:15:00", ".25h", "9e2s", "15\u00a0minutes"]),
        ("duration", 5400, ["1h30min", "1 hour and 30 minutes", "1 hr, 30 min", "0 days 01:30:00"]),
        ("duration", 216_000, ["2.5 days", "2-12:00:00", "2 days, 12:00:00", "P2DT12H", "60:00:00"]),
        ("duration", 0, ["0", "0.0", "0s"]),
        ("count", 2048, ["2,048", "2 048", "2'048", "2_048", "2048.0", " +2048\r", "2.048e3"]),
        ("money", 2.5, ["$2.50", "2.5$", "€ 2.5", "2.50 usd", "$2.50/hr", "US$2.5 / GPU-hour"]),
        ("number", -1234.5, ["-1,234.5", "-1234.5", "-1.2345E3"]),
        ("number with comma", 1234.5, ["1234,5", "1.234,5", "1 234,5", "1234.5", "1,2345E3"]),
        ("size", 1536 << 20, ["1.5GiB", "1.5 g", "1,536MB", "1610612736"]),
        ("percentage", 0.9, ["90%", "90 %", "90 percent", "90", "0.9"]),
    ],
)
def test_spellings_give_the_same_value(kind: str, value: float, spellings: list[str]) -> None:
    assert {text: PARSERS[kind](text) for text in spellings} == dict.fromkeys(spellings, value)


@pytest.mark.parametrize(
    ("kind", "text", "fix"),
    [
        ("duration", "10:30", "write 10h30min or 10min30s"),
        ("duration", "1,5h", "write '1.5h'"),
        ("duration", "3M", "write 3min, or months as days"),
        ("duration", "3", "with a unit, such as 3s or 3h"),
        ("count", "2.000", "write 2000"),
        ("count", "1,5", "must be a whole number"),
        ("count", "1e12", "must be 10,000,000 or less"),
        ("money", "2,50 €", "write '2.50 €'"),
        ("number", "0,125", "write '0.125'"),
        ("percentage", "99,5%", "write '99.5%'"),
        ("percentage", "101", "from 0% to 100%"),
        ("size", "1.5", "such as 4MiB"),
    ],
)
def test_ambiguous_value_is_refused_with_the_fix(kind: str, text: str, fix: str) -> None:
    with pytest.raises(UsageError, match=r"^--x ") as caught:
        PARSERS[kind](text)
    assert fix in str(caught.value)


@pytest.mark.parametrize("kind", PARSERS)
def test_absurd_value_is_refused_in_one_short_line(kind: str) -> None:
    for text in ("", "nan", "inf", "1e999", "9" * 5000, "1\n2", "\x1b[31m", "1h30", "P", "1:99:00", "²"):
        with pytest.raises(UsageError) as caught:
            PARSERS[kind](text)
        assert str(caught.value).isprintable() and len(str(caught.value)) < 150


@pytest.mark.parametrize(
    ("text", "bare", "value", "warning"),
    [
        ("0.25", "percent", 0.25, "--x 0.25 is read as 25%; write 25% or 0.25%"),
        ("0.25", "fraction", 0.25, "--x 0.25 is read as 25%; write 25% or 0.25%"),
        ("1", "percent", 0.01, "--x 1 is read as 1%; write 1% or 100%"),
        ("1", "fraction", 1.0, "--x 1 is read as 100%; write 100% or 1%"),
        ("25", "percent", 0.25, ""),
        ("25", "fraction", 0.25, ""),
        ("0.25%", "fraction", 0.0025, ""),
        ("0", "percent", 0.0, ""),
    ],
)
def test_percentage_warns_if_it_has_two_readings(text, bare, value, warning, capsys) -> None:
    assert percentage(text, "--x", bare=bare) == value
    out, err = capsys.readouterr()
    assert not out and warning in err and bool(err) == bool(warning)
