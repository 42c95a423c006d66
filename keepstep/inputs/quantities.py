"""Parse typed numbers, counts, sizes, prices, percentages and durations.

Every parser takes the text and the name of its source, such as "--gpus" or "trace.csv, line 3: rank", and
raises `QuantityError`. A spelling with two common readings, such as 1,5 or 10:30, is refused with the fix.
"""

from __future__ import annotations

import math
import re
from decimal import Decimal
from typing import Literal

from keepstep.errors import UsageError
from keepstep.inputs.limits import MAX_VALUE_CHARS
from keepstep.inputs.messages import quoted, warn

_GROUP_MARKS = "'\u2019 \u00a0\u202f\u2009"  # apostrophes and spaces, which are never decimal marks
_GROUPED = re.compile(rf"[+-]?[1-9]\d{{0,2}}([,{_GROUP_MARKS}])\d{{3}}(?:\1\d{{3}})*(?:\.\d*)?")
_DECIMAL_COMMA = re.compile(rf"[+-]?(?:\d*|[1-9]\d{{0,2}}(?:[.{_GROUP_MARKS}]\d{{3}})+),\d+(?:[eE][+-]?\d+)?")
_POINT_GROUPED = re.compile(r"[1-9]\d{0,2}(?:\.\d{3})+")

_CURRENCY = r"(?:US\$|[$€£¥₹]|USD|EUR|GBP|CHF|JPY|CNY|INR|CAD|AUD)"
_PRICE = re.compile(
    rf"{_CURRENCY}?\s*(.*?)\s*{_CURRENCY}?(?:\s*/\s*(?:gpu[-/ ]?)?(?:h|hr|hour))?", re.IGNORECASE | re.DOTALL
)
_PERCENT = re.compile(r"(.*?)\s*(?:%|percent)", re.IGNORECASE)
_SIZE = re.compile(r"(.*?)\s*([kmgt]?)\s*i?b?", re.IGNORECASE | re.ASCII)

_DAY_S = 86_400.0
_UNIT_S = {
    name: unit_s
    for unit_s, names in (
        (0.001, "ms msec msecs millisecond milliseconds"),
        (1.0, "s sec secs second seconds"),
        (60.0, "m min mins minute minutes"),
        (3600.0, "h hr hrs hour hours"),
        (_DAY_S, "d day days"),
        (7 * _DAY_S, "w wk wks week weeks"),
        (365 * _DAY_S, "y yr yrs year years"),
    )
    for name in names.split()
}
_AMOUNT = r"(?:[1-9]\d{0,2}(?:,\d{3})+(?:\.\d+)?|(?:\d+(?:\.\d+)?|\.\d+)(?:e[+-]?\d+)?)"
_PART = re.compile(rf"({_AMOUNT})\s*([a-z]+)(?:,?\s+and\s+|,\s+|\s*)")
# HH:MM:SS, after the days of Slurm ("2-"), Python ("2 days, ") or pandas ("2 days ").
_CLOCK = re.compile(r"(?:(\d+)(?:-|\s*d(?:ays?)?,?\s+))?(\d+):([0-5]\d)(?::([0-5]\d(?:\.\d+)?))?")
_ISO_DURATION = re.compile(r"p((?:[\d.]+[wd])*)(?:t((?:[\d.]+[hms])+))?")


class QuantityError(UsageError, ValueError):
    """A typed value is invalid. If `name` is empty, the caller puts it in front of the message."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(f"{name} {problem}".lstrip())


def number(text: str, name: str, *, decimal_comma: bool = False) -> float:
    """Parse a finite number, such as 6.5, 2e-5 or 1,200.

    With `decimal_comma`, a comma is the decimal mark (1,5 or 1.234,5), as in files separated by semicolons.
    """
    value = _float(_stripped(text, name), decimal_comma)
    if value is None:
        raise _invalid(name, "a number", text)
    return value


def count(text: str, name: str, *, least: int = 0, most: int) -> int:
    """Parse a whole number from `least` to `most`, such as 2048, 2,048, 3.0 or 1e6."""
    stripped = _stripped(text, name)
    if _POINT_GROUPED.fullmatch(stripped):  # 2.000 is two thousand in much of Europe
        fix = f"if the point separates thousands, write {stripped.replace('.', '')}"
        raise QuantityError(name, f"must be a whole number, not {quoted(text)}: {fix}")
    exact = None if _float(stripped) is None else _decimal(_ungrouped(stripped))
    if exact is None or exact != exact.to_integral_value():
        raise QuantityError(name, f"must be a whole number, not {quoted(text)}")
    if exact < least:
        raise QuantityError(name, f"must be {_limit(least)} or more, not {stripped}")
    if exact > most:
        raise QuantityError(name, f"must be {_limit(most)} or less, not {stripped}")
    return int(exact)


def size_bytes(text: str, name: str) -> int:
    """Parse a size such as 4096, 64KiB or 1.5G. Units are powers of 1,024, with or without the "i"."""
    size = _SIZE.fullmatch(_stripped(text, name))
    amount = _decimal(_ungrouped(size[1])) if size and _float(size[1]) is not None else None
    if size is None or amount is None or amount < 0 or (not size[2] and amount != int(amount)):
        raise _invalid(name, "a size such as 4MiB", text)
    return int(amount * (1 << 10 * " kmgt".index(size[2].lower() or " ")))


def money(text: str, name: str) -> float:
    """Parse a price of 0 or more, such as 3, $3, 2.50 EUR or $3/h. The currency is not converted."""
    price = _PRICE.fullmatch(_stripped(text, name))
    value = _float(price[1]) if price else None
    if value is None or value < 0:
        raise _invalid(name, "a price of 0 or more, such as 3 or '$2.50'", text)
    return value


def percentage(
    text: str,
    name: str,
    *,
    most: float = 1.0,
    bare: Literal["fraction", "percent"],
    readings: list[str] | None = None,
) -> float:
    """Parse a percentage into a fraction from 0 to `most`.

    Without a percent sign, a number below 1 is a fraction (0.9 is 90%) and a number above `most` is a
    percentage (90 is 90%). `bare` decides from 1 to `most`. If the other reading is in range too, a warning
    says which one was taken, and is appended to `readings`.
    """
    stripped = _stripped(text, name)
    signed = _PERCENT.fullmatch(stripped)
    value = _float(signed[1] if signed else stripped)
    if value is None or not 0 <= value / 100 <= most:
        raise _invalid(name, f"a percentage from 0% to {most:.0%}, such as 90%", text)
    if signed or value == 0 or value > most:
        return value / 100
    as_fraction, as_percent = f"{value * 100:.10g}%", f"{value:.10g}%"
    fraction = value < 1 or bare == "fraction"
    taken, other = (as_fraction, as_percent) if fraction else (as_percent, as_fraction)
    warn(reading := f"{name} {stripped} is read as {taken}; write {taken} or {other} to be explicit")
    if readings is not None:
        readings.append(reading)
    return value if fraction else value / 100


def duration_s(text: str, name: str, *, bare_unit_s: float | None = None) -> float:
    """Parse a duration into seconds, such as 90s, 1h30min, 3 hours, 03:00:00, 2-12:00:00 or PT3H.

    A number without a unit counts in `bare_unit_s`. If that is None, only 0 needs no unit.
    """
    stripped = _stripped(text, name)
    bare = _float(stripped)
    if bare is None:
        total_s = _clock_s(stripped.lower(), name) if ":" in stripped else _parts_s(stripped, name)
    elif bare_unit_s is None and bare > 0:
        raise QuantityError(name, f"must be a duration with a unit, such as {stripped}s or {stripped}h")
    else:
        total_s = bare * (bare_unit_s or 0.0) if bare >= 0 else None
    if total_s is None or not math.isfinite(total_s):
        raise _invalid(name, "a duration such as 90s, 10min, 1h30min or 03:00:00", text)
    return total_s


def _clock_s(text: str, name: str) -> float | None:
    clock = _CLOCK.fullmatch(text)
    if clock is None:
        return None
    days, hours, minutes, seconds = clock.groups()
    if days is None and seconds is None:  # minutes and seconds to Slurm, hours and minutes to most people
        first, second = int(hours), int(minutes)
        fix = f"write {first}h{second}min or {first}min{second}s"
        raise QuantityError(name, f"is ambiguous as {quoted(text)}: {fix}")
    return int(days or 0) * _DAY_S + int(hours) * 3600 + int(minutes) * 60 + float(seconds or 0)


def _parts_s(text: str, name: str) -> float | None:
    """Add up amounts with units."""
    if alone := re.fullmatch(r"([\d.]+)\s*M", text):
        raise QuantityError(name, f"is ambiguous as {quoted(text)}: write {alone[1]}min, or months as days")
    text = text.lower()
    if iso := _ISO_DURATION.fullmatch(text):
        text = iso[1] + (iso[2] or "")
    end, total_s = 0, 0.0
    while (part := _PART.match(text, end)) and part[2] in _UNIT_S:
        total_s += float(part[1].replace(",", "")) * _UNIT_S[part[2]]
        end = part.end()
    return total_s if text and end == len(text) else None


def _limit(value: int) -> str:
    return f"{value:,}" if abs(value) >= 100_000 else str(value)  # ports are written without a comma


def _stripped(text: str, name: str) -> str:
    stripped = text.strip()
    if len(stripped) > MAX_VALUE_CHARS:
        raise QuantityError(name, f"is longer than the limit of {MAX_VALUE_CHARS} characters: {quoted(text)}")
    return stripped


def _ungrouped(text: str) -> str:
    grouped = _GROUPED.fullmatch(text)
    return text.replace(grouped[1], "") if grouped else text


def _float(text: str, decimal_comma: bool = False) -> float | None:
    """Return the finite number that `text` spells, or None."""
    if decimal_comma and _DECIMAL_COMMA.fullmatch(text):
        text = re.sub(f"[.{_GROUP_MARKS}]", "", text).replace(",", ".")
    try:
        value = float(_ungrouped(text))
    except ValueError:
        return None
    return value if math.isfinite(value) else None


def _decimal(text: str) -> Decimal | None:
    try:
        return Decimal(text)
    except ArithmeticError:  # the exponent is out of range
        return None


def _invalid(name: str, expected: str, text: str) -> QuantityError:
    fix = ""
    if re.search(r"\d,(?!\d{3}(?!\d))\d|(?<!\d)0,\d", text) and text.count(",") == 1 and "." not in text:
        fix = f": for a decimal point, write {quoted(text.strip().replace(',', '.'))}"
    return QuantityError(name, f"must be {expected}, not {quoted(text)}{fix}")
