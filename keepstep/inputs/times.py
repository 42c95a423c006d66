"""Parse dates and times as ISO 8601, spreadsheets and logs write them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone

ORDERS = {"dmy": "day/month/year", "mdy": "month/day/year", "ymd": "year/month/day"}
MAX_DATE_CHARS = 80

_MONTH_NAMES = (
    *("january", "february", "march", "april", "may", "june"),
    *("july", "august", "september", "october", "november", "december"),
)
_MONTHS = {name[:size]: place for place, name in enumerate(_MONTH_NAMES, 1) for size in (3, 4, 9)}
# CST, BST and IST each name several zones, and are left out.
_ZONES_H = {
    "z": 0,
    "utc": 0,
    "gmt": 0,
    "cet": 1,
    "cest": 2,
    "eet": 2,
    "eest": 3,
    "jst": 9,
    "kst": 9,
    "est": -5,
    "edt": -4,
    "cdt": -5,
    "mst": -7,
    "mdt": -6,
    "pst": -8,
    "pdt": -7,
}
_WEEKDAY = re.compile(r"^(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,? ")
_CLOCK = re.compile(
    r"(?:^|(?<=\d)[t_:-]|[ ,]+(?:at )?)(?P<hour>\d\d?)(?::(?P<minute>\d\d)(?::(?P<second>\d\d(?:[.,]\d+)?))?"
    r"|(?= ?[ap]\.?m))(?: ?(?P<half>[ap])\.?m\.?)?(?: ?(?P<zone>z|[a-z]{3,4})\b|(?= ?[+-])|\b|(?= )|$)"
    r"(?:(?:(?<=utc)|(?<=gmt)|(?<![a-z])) ?(?P<sign>[+-])(?P<hours>\d\d?):?(?P<minutes>\d\d)?(?: \(?[a-z ]+\)?)?)?"
    r"(?P<year> \d{4})?$"
)
_NUMERIC = re.compile(r"(\d{1,4})([-/.]) ?(\d\d?)\2 ?(\d{1,4})\.?")
_UNIX_UNITS = (("seconds", 1.0), ("milliseconds", 1e-3), ("microseconds", 1e-6), ("nanoseconds", 1e-9))
_SPREADSHEET_EPOCH_DAYS = 25_569  # 1970-01-01 as a spreadsheet's day number


@dataclass(frozen=True, slots=True)
class Moment:
    """A Unix time. If the text had no zone, it was read as UTC and `zoned` is false."""

    unix_s: float
    zoned: bool


def readings(text: str) -> dict[str, Moment]:
    """Return every valid reading of a date with an optional time, or nothing if the text is not a date.

    A date such as 01/02/2024 has one reading for each of the `ORDERS` in which it is valid. A date whose
    form fixes the order has the single key "".
    """
    if len(text) > MAX_DATE_CHARS:
        return {}
    if re.match(r"\d{4}(?:-\d\d-\d\d|\d{4})(?:$|[T ]\d\d(?!/))", text):
        try:
            return {"": _moment(datetime.fromisoformat(text))}
        except ValueError:
            pass
    text = _WEEKDAY.sub("", " ".join(text.lower().split()))
    clock = _CLOCK.search(text)
    day = text[: clock.start()] + (clock["year"] or "") if clock else text
    found = {}
    for order, (year, month, day_of_month) in _days(day).items():
        try:
            midnight = datetime(year, month, day_of_month)
            found[order] = _moment(_at(midnight, clock) if clock else midnight)
        except (ValueError, OverflowError):
            continue
    return found


def unix_unit(value: float) -> tuple[str, float] | None:
    """Return the unit, and its length in seconds, in which a number is a Unix time from 1973 to 2286."""
    return next((unit for unit in _UNIX_UNITS if 1e8 <= value * unit[1] < 1e10), None)


def spreadsheet_unix_s(value: float) -> float | None:
    """Return the Unix time of a spreadsheet's day number, if it is in the years 1982 to 2064."""
    return (value - _SPREADSHEET_EPOCH_DAYS) * 86_400 if 30_000 <= value < 60_000 else None


def format_utc(unix_s: float) -> str:
    """Format a Unix time to the minute, such as 2024-03-01 08:30."""
    return (datetime(1970, 1, 1) + timedelta(seconds=round(unix_s))).isoformat(" ", "minutes")


def _moment(when: datetime) -> Moment:
    if not 1900 <= when.year < 2300:  # usually a placeholder for no date
        raise ValueError(when)
    return Moment((when if when.tzinfo else when.replace(tzinfo=UTC)).timestamp(), when.tzinfo is not None)


def _days(text: str) -> dict[str, tuple[int, int, int]]:
    """Return the candidates for (year, month, day), by order."""
    if numeric := _NUMERIC.fullmatch(text):
        first, second, third = numeric[1], int(numeric[3]), numeric[4]
        if len(first) == 4:
            return {"": (int(first), second, int(third))}
        found = {"dmy": (_year(third), second, int(first)), "mdy": (_year(third), int(first), second)}
        return found | {"ymd": (_year(first), second, int(third))} if len(third) <= 2 else found
    parts = re.split(r"[-/., ]+", re.sub(r"(?<=\d)(?:st|nd|rd|th)\b", "", text).strip(" ,"))
    numbers = [part for part in parts if part.isdecimal()]
    months = [_MONTHS[part] for part in parts if part in _MONTHS]
    if (len(parts), len(numbers), len(months)) != (3, 2, 1):
        return {}
    day, year = reversed(numbers) if len(numbers[0]) == 4 else numbers
    return {"": (_year(year), months[0], int(day))}


def _year(text: str) -> int:
    year = int(text)
    return year + (2000 if year < 69 else 1900) if len(text) == 2 else year


def _at(midnight: datetime, clock: re.Match[str]) -> datetime:
    hour, minute = int(clock["hour"]), int(clock["minute"] or 0)
    second = float((clock["second"] or "0").replace(",", "."))
    if clock["half"]:
        if hour > 12:
            raise ValueError(hour)
        hour = hour % 12 + (12 if clock["half"] == "p" else 0)
    if (hour, minute, second) > (24, 0, 0) or minute > 59 or second >= 61:
        raise ValueError(clock[0])
    zone = None
    if clock["sign"]:
        offset = timedelta(hours=int(clock["hours"]), minutes=int(clock["minutes"] or 0))
        zone = timezone(-offset if clock["sign"] == "-" else offset)
    elif clock["zone"]:
        if clock["zone"] not in _ZONES_H:
            raise ValueError(clock["zone"])
        zone = timezone(timedelta(hours=_ZONES_H[clock["zone"]]))
    return midnight.replace(tzinfo=zone) + timedelta(hours=hour, minutes=minute, seconds=second)
