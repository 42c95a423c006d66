"""Properties: the spellings that version 0.1.0 read correctly keep their exact values."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keepstep.config import parsers
from keepstep.inputs.quantities import count, duration_s, money, number, percentage, size_bytes

seeded = settings(derandomize=True, database=None, deadline=None, max_examples=100)
UNIT_S = {"ms": 0.001, "s": 1.0, "min": 60.0, "m": 60.0, "h": 3600.0, "d": 86_400.0, "w": 604_800.0}
space = st.sampled_from(["", " ", "\t", "\u00a0"])
digits = st.text("0123456789", min_size=1, max_size=5)
amounts = digits | st.builds("{}.{}".format, digits | st.just(""), digits)


def floats(least: float, most: float) -> st.SearchStrategy[str]:
    """Texts that `float` reads as a number in this range."""
    forms = st.sampled_from(["{!r}", "{:e}", "{:E}", "{:+.3f}", "{:_.2f}", "{:#.0f}", " {:012.3f} "])
    return st.builds(str.format, forms, st.floats(least, most, allow_subnormal=False))


@pytest.mark.slow
@seeded
@given(st.lists(st.tuples(amounts, space, st.sampled_from(sorted(UNIT_S)), space), min_size=1, max_size=4))
def test_durations_with_units(parts) -> None:
    text, total_s = "".join(map("".join, parts)), 0.0
    for amount, _, unit, _ in parts:
        total_s += float(amount) * UNIT_S[unit]
    assert duration_s(text, "x") == total_s
    assert total_s >= 1e9 or parsers.duration(text) == total_s


@pytest.mark.slow
@seeded
@given(floats(0, 9e8))
def test_seconds_prices_and_numbers(text) -> None:
    assert parsers.duration(text) == money(text, "x") == number(text, "x") == float(text)


@seeded
@given(st.integers(-(2**128), 2**128), st.sampled_from(["{}", "{:+}", "{:_}", "{:08}", " {}\n"]))
def test_integers(value, form) -> None:
    assert count(form.format(value), "x", least=-(2**128), most=2**128) == value


@pytest.mark.slow
@seeded
@given(digits, space, st.sampled_from(["", *"kmgKMG"]), st.sampled_from(["", "b", "B", "iB", "i"]))
def test_sizes(amount, gap, unit, suffix) -> None:
    factor = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}[unit.lower()]
    assert size_bytes(amount + gap + unit + suffix, "x") == int(amount) * factor


@seeded
@given(floats(0, 10), floats(1, 100), floats(0, 100))
def test_percentages(share, percent, signed) -> None:
    assert percentage(share, "x", most=10, bare="fraction") == float(share)
    assert percentage(percent, "x", bare="percent") == float(percent) / 100
    assert percentage(f"{signed}%", "x", bare="fraction") == float(signed) / 100
