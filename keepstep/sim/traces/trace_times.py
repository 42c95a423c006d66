"""Turn a trace's times and repair times into hours.

Each column is interpreted as a whole: one unambiguous date or number settles how the others are read.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from keepstep.errors import UsageError
from keepstep.inputs import times
from keepstep.inputs.messages import quoted
from keepstep.inputs.quantities import QuantityError, duration_s, number
from keepstep.sim.traces.trace_columns import UNIT_NAMES, UNITS_S, Columns, key, unit_of
from keepstep.sim.traces.trace_options import TraceOptions, TraceRecord

MAX_HOURS = 1e10
MAX_ASSUMED_REPAIR_H = 365 * 24

_AMBIGUOUS = re.compile(r"[1-9]\d{0,2}([.,])\d{3}")
_DECIMALS = re.compile(r"[\d.,' \u00a0\u202f]{0,40}([.,])\d+(?:[eE][+-]?\d+)?")
_HOURS_MINUTES = re.compile(r"\d{1,6}:\d\d")
_TIME_OF_DAY = re.compile(r"\d\d?(?::\d\d| ?[ap]\.?m)", re.IGNORECASE)


class TimeReader:
    """Reads the times of `records`, and appends its assumptions to `notes`. Methods raise UsageError."""

    def __init__(
        self,
        records: Sequence[TraceRecord],
        columns: Columns,
        options: TraceOptions,
        delimiter: str,
        notes: list[str],
    ) -> None:
        self._records, self._columns, self._options, self._notes = records, columns, options, notes
        self._name = columns.name("time")
        self._order = options.date_order or columns.layout.date_order
        self._decimal_comma = self._has_decimal_commas(delimiter)
        self._starts_s: list[float] = []  # Unix times, if the trace is dated
        self._unit = "h"

    @property
    def dated(self) -> bool:
        """Whether `times_h` found dates or Unix times, which count from the first failure."""
        return bool(self._starts_s)

    def times_h(self) -> list[float]:
        """Return each failure's time in hours since the start of the trace."""
        cells = self._time_cells()
        first = cells[0][1]
        unit = self._options.time_unit or unit_of(self._name)
        # Eight digits are a date (20250301) unless the column has a unit.
        if times.readings(first) and not (unit and first.isdecimal()):
            return self._from_first(self._dates_s(cells, self._name, [one.end for one in self._records]))
        values = [self._number(cell) for _, cell in cells]
        if self._options.time_unit is None and (unix_s := self._numeric_dates_s(cells, values, unit)):
            return self._from_first(unix_s)
        unit = unit or ("d" if key(self._name) == "day" else None)
        if unit is None:
            if values[0] is None and (_TIME_OF_DAY.match(first) or not _is_duration(first)):
                raise UsageError(
                    f"{cells[0][0]}: {self._name} must be a number, or a date such as 2025-03-01 14:30, "
                    f"not {quoted(first)}"
                )
            if any(value is not None for value in values):
                self._notes.append(f"Assumed that {quoted(self._name)} is in hours (--time-unit).")
        self._unit = unit or "h"
        return [self._hours(where, cell, self._name, self._unit) for where, cell in cells]

    def repairs_h(self) -> list[float | None]:
        """Return each failure's repair time, if the trace gives it. Call `times_h` first."""
        records, places = self._records, self._columns.places
        name = self._columns.name("repair") if "repair" in places else ""
        unit = self._options.repair_unit or unit_of(name)
        ends = any(one.end for one in records)
        if not any(one.repair for one in records) or (ends and unit is None):
            return self._until_ends_h() if ends else [None] * len(records)
        cells = [(one.where, "" if one.repair.lower() in ("-", "none") else one.repair) for one in records]
        if unit is None and (bare := sorted(value for _, cell in cells if (value := self._number(cell)))):
            if (median := bare[len(bare) // 2]) > MAX_ASSUMED_REPAIR_H:  # pandas writes milliseconds
                where, cell = next(one for one in cells if self._number(one[1]) == median)
                raise UsageError(f"{where}: {name} is {quoted(cell)}, too long for hours: pass --repair-unit")
            self._notes.append(f"Assumed that {quoted(name)} is in hours (--repair-unit).")
        return [self._hours(where, cell, name, unit or "h") if cell else None for where, cell in cells]

    def _time_cells(self) -> list[tuple[str, str]]:
        """Return the location and text of each time, joined with its date if that has its own column."""
        records = self._records
        joined = "date" in self._columns.places and any(_TIME_OF_DAY.match(one.time) for one in records)
        joined = (
            joined
            and unit_of(self._name) is None
            and not any(times.readings(one.time) for one in records[:1])
        )
        if "date" in self._columns.places and not joined:
            self._notes.append(f"Ignored {quoted(self._columns.name('date'))}: the time does not need it.")
        cells = []
        for one in records:
            if not (one.date if joined else one.time):
                raise UsageError(
                    f"{one.where}: {self._columns.name('date') if joined else self._name} is missing"
                )
            cells.append((one.where, f"{one.date} {one.time}".strip() if joined else one.time))
        return cells

    def _from_first(self, unix_s: list[float]) -> list[float]:
        self._starts_s, first_s = unix_s, min(unix_s)
        span = f"{times.format_utc(first_s)} to {times.format_utc(max(unix_s))}"
        self._notes.append(f"The failures are dated from {span} UTC.")
        return [(one_s - first_s) / 3600 for one_s in unix_s]

    def _until_ends_h(self) -> list[float | None]:
        name = self._columns.name("end")
        # An outage that is still open has a word in place of its end.
        known = [(place, one) for place, one in enumerate(self._records) if re.search(r"\d", one.end)]
        cells = [(one.where, one.end) for _, one in known]
        if not self.dated:
            unit = unit_of(name) or self._unit
            starts_h = [self._hours(one.where, one.time, self._name, self._unit) for _, one in known]
            ends_h = [self._hours(where, cell, name, unit) for where, cell in cells]
        else:
            starts_h = [self._starts_s[place] / 3600 for place, _ in known]
            values = [self._number(cell) for _, cell in cells]
            ends_s = _unix_s(values) or _spreadsheet_s(values) or self._dates_s(cells, name, None)
            ends_h = [end_s / 3600 for end_s in ends_s]
        repairs: list[float | None] = [None] * len(self._records)
        early = []
        for (place, one), start_h, end_h in zip(known, starts_h, ends_h, strict=True):
            if end_h < start_h:
                early.append(one.where)
            else:
                repairs[place] = round(end_h - start_h, 8)
        if early:
            self._notes.append(
                f"Warning: ignored {quoted(name)} where it is before the failure: {len(early):,}, first at {early[0]}."
            )
        return repairs

    # ---- dates ------------------------------------------------------------------------------------

    def _dates_s(
        self, cells: Sequence[tuple[str, str]], name: str, hints: Sequence[str] | None
    ) -> list[float]:
        """Return Unix times. `hints` are other dates that may settle the order, or None for a later column."""
        every = [times.readings(cell) for _, cell in cells]
        for (where, cell), found in zip(cells, every, strict=True):
            if not found:
                raise UsageError(
                    f"{where}: {name} must be a date such as 2025-03-01 14:30, not {quoted(cell)}"
                )
        if self._order is None and any("" not in found for found in every):
            self._order = self._infer_order(cells, every, hints or ())
        moments = []
        for (where, cell), found in zip(cells, every, strict=True):
            moment = found.get("") or found.get(self._order or "")
            if moment is None:
                order = times.ORDERS[self._order or ""]
                raise UsageError(f"{where}: {quoted(cell)} is not a date in the order {order} (--date-order)")
            moments.append(moment)
        if hints is not None and (naive := sum(not moment.zoned for moment in moments)):
            mixed = f"Warning: {naive:,} of {len(moments):,} times have no zone, and were read as UTC."
            self._notes.append("Read times without a zone as UTC." if naive == len(moments) else mixed)
        return [moment.unix_s for moment in moments]

    def _infer_order(
        self, cells: Sequence[tuple[str, str]], every: Sequence[dict[str, times.Moment]], hints: Sequence[str]
    ) -> str:
        unordered = [(*cell, found) for cell, found in zip(cells, every, strict=True) if "" not in found]
        orders, witness = list(times.ORDERS), unordered[0]
        for where, cell, found in unordered:
            left = [order for order in orders if order in found]
            if not left:
                raise UsageError(
                    f"{where}: {quoted(cell)} has day and month in another order than {quoted(witness[1])} "
                    f"({witness[0]}): write all dates the same way"
                )
            if left != orders:
                orders, witness = left, (where, cell, found)
        for found in map(times.readings, hints if len(orders) > 1 else ()):
            orders = [order for order in orders if order in found] or orders
        if "dmy" in orders and re.match(r"\d\d?\. ?\d\d?\.", witness[1]):
            orders = ["dmy"]  # dates with points start with the day wherever they are customary
        for where, cell, found in unordered:
            if len({found[order] for order in orders}) > 1:
                choices = " or ".join(f"--date-order {order} ({times.ORDERS[order]})" for order in orders)
                raise UsageError(f"{where}: the date {quoted(cell)} is ambiguous: pass {choices}")
        self._notes.append(f"Read dates as {times.ORDERS[orders[0]]} (--date-order).")
        return orders[0]

    def _numeric_dates_s(
        self, cells: Sequence[tuple[str, str]], values: Sequence[float | None], unit: str | None
    ) -> list[float] | None:
        """Return Unix times if the numbers are Unix times or a spreadsheet's day numbers."""
        name = quoted(self._name)
        # 10^8 milliseconds since the start are only 28 hours.
        if (unix_s := _unix_s(values)) and not (
            unit == "ms" and any((value or 0) < 1e11 for value in values)
        ):
            unix_unit = times.unix_unit(values[0] or 0.0)
            assert unix_unit is not None
            note = f"the numbers in {name} as Unix times in {unix_unit[0]}"
            if unit is not None and UNITS_S[unit] != unix_unit[1]:
                self._notes.append(f"Warning: read {note}, not as {UNIT_NAMES[unit]} (--time-unit).")
            else:
                self._notes.append(f"Read {note} (--time-unit).")
            return unix_s
        unix = next(
            (cell for cell, value in zip(cells, values, strict=True) if times.unix_unit(value or 0)), None
        )
        if unix is not None and unit in (None, "h", "d"):
            problem = (
                f"{unix[0]}: {quoted(unix[1])} looks like a Unix time, but other values of {name} do not"
            )
            if unit is None:
                raise UsageError(f"{problem}: write all times the same way, or pass --time-unit")
            self._notes.append(f"Warning: {problem}. Read all as {UNIT_NAMES[unit]}.")
        if unit is None and (days_s := _spreadsheet_s(values)):
            if "date" not in key(self._name) and "stamp" not in key(self._name):
                self._notes.append(f"Warning: the numbers in {name} could also be hours.")
            self._notes.append(f"Read the numbers in {name} as a spreadsheet's dates (--time-unit).")
            return days_s
        return None

    # ---- numbers ----------------------------------------------------------------------------------

    def _has_decimal_commas(self, delimiter: str) -> bool:
        if self._options.decimal_comma is not None:
            return self._options.decimal_comma
        marks: dict[str, tuple[str, str]] = {}  # the first number that proves each decimal mark
        ambiguous: dict[str, tuple[str, str]] = {}
        for one in self._records:
            for cell in (one.time, one.repair, one.end):
                if unsure := _AMBIGUOUS.fullmatch(cell):
                    ambiguous.setdefault(unsure[1], (one.where, cell))
                elif (sure := _DECIMALS.fullmatch(cell)) and cell.count(sure[1]) == 1:
                    marks.setdefault(sure[1], (one.where, cell))
        if not ambiguous or len(marks) == 1:
            comma = "," in marks
        elif not marks and list(ambiguous) == ["."]:
            comma = False
            if delimiter == ";":
                self._notes.append(
                    f"Read the point in {quoted(ambiguous['.'][1])} as decimal (--decimal-mark)."
                )
        elif not marks and list(ambiguous) == [","] and delimiter == ";":
            comma = True  # spreadsheets use semicolons where the comma is the decimal mark
        else:
            where, cell = ambiguous.get(",") or ambiguous["."]
            raise UsageError(
                f"{where}: the number {quoted(cell)} is ambiguous: pass --decimal-mark point or comma"
            )
        if comma:
            self._notes.append("Read commas in numbers as decimal marks (--decimal-mark).")
        return comma

    def _number(self, cell: str) -> float | None:
        if self._decimal_comma and re.fullmatch(r"[1-9]\d{0,2}(?:\.\d{3})+", cell):
            cell = cell.replace(".", "")
        try:
            return number(cell, "", decimal_comma=self._decimal_comma)
        except QuantityError:
            return None

    def _hours(self, where: str, cell: str, name: str, unit: str) -> float:
        """Parse a number in `unit`, or a duration such as 90min."""
        value = self._number(cell)
        if value is not None:
            value = value if unit == "h" else value * UNITS_S[unit] / 3600
        else:
            # In a spreadsheet, 1:30 is an hour and a half.
            text = f"{cell}:00" if unit == "h" and _HOURS_MINUTES.fullmatch(cell) else cell
            text = text.replace(",", ".") if self._decimal_comma else text
            value = duration_s(text, name) / 3600 if _is_duration(text) else None
        if value is None or value < 0:
            raise UsageError(f"{where}: {name} must be a non-negative number, not {quoted(cell)}")
        if value > MAX_HOURS:
            raise UsageError(
                f"{where}: {name} is {quoted(cell)}, more than the limit of {MAX_HOURS:,.0f} hours"
            )
        return value


def _is_duration(text: str) -> bool:
    try:
        duration_s(text, "")
    except QuantityError:
        return False
    return True


def _unix_s(values: Sequence[float | None]) -> list[float] | None:
    """Return seconds if all values are Unix times, in whichever units."""
    found = []
    for value in values:
        if value is None or (unit := times.unix_unit(value)) is None:
            return None
        found.append(value / round(1 / unit[1]))
    return found


def _spreadsheet_s(values: Sequence[float | None]) -> list[float] | None:
    found = []
    for value in values:
        if value is None or (unix_s := times.spreadsheet_unix_s(value)) is None:
            return None
        found.append(round(unix_s, 3))
    return found
