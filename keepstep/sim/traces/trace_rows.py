"""Tell a trace's failures from its other rows, such as repairs. For Slurm's tables, see `slurm_history`."""

from __future__ import annotations

import re
import shlex
from collections import defaultdict, deque
from collections.abc import Collection, Sequence

from keepstep.core.text import counted
from keepstep.inputs.messages import quoted, shortened
from keepstep.inputs.tables import is_missing, listed
from keepstep.sim.traces.trace_columns import Columns, key
from keepstep.sim.traces.trace_options import TraceRecord

_MAX_CATEGORIES = 50  # a column with more values holds names or free text
_SUBJECT = "(?:fault|failure|outage|incident|event|node|host|link|gpu|down|downtime)?"
# "recovered" and "resolved" are left out, because they may be the outcome of a failure that has one row.
_START = re.compile(f"{_SUBJECT}(?:start|started|begin|down|offline|fail|failure|fault)")
_END = re.compile(f"{_SUBJECT}(?:end|ended|up|online|repair|recovery)")
_NO_FAILURE = re.compile(
    f"{_END.pattern}|{_SUBJECT}(?:complete|completed|succe|ok$|healthy|pass|running|cancel|repaired|recover"
    "|resolved|restored|resume|clear|maint|planned).*"
)


class RowCategories:
    """Collects the values of the columns that may say what a row is.

    Attributes:
        event_place: The position of a column whose first value is a start or an end.
    """

    def __init__(self, columns: Columns, filtered: Collection[int]) -> None:
        self._names = columns.names
        used = {place for field, place in columns.places.items() if field not in ("cause", "kind")}
        self._values: dict[int, set[str]] = {
            place: set() for place in range(len(columns.names)) if place not in used and place not in filtered
        }
        if columns.layout.is_slurm or columns.layout.only_with_cause:  # these have rules of their own
            self._values.clear()
        self.event_place: int | None = None

    def add(self, cells: Sequence[str]) -> None:
        for place, values in list(self._values.items()):
            if (cell := cells[place]) in values or is_missing(cell):
                continue
            if not values and self.event_place is None and (_START.fullmatch(key(cell)) or is_end(cell)):
                self.event_place = place
            values.add(cell)
            if len(values) > _MAX_CATEGORIES:
                del self._values[place]

    @property
    def has_events(self) -> bool:
        """Whether that column holds both starts and ends, and nothing else."""
        values = set() if self.event_place is None else self._values.get(self.event_place, set())
        starts = {value for value in values if _START.fullmatch(key(value))}
        return bool(starts) and starts != values and all(map(is_end, values - starts))

    def warnings(self) -> list[str]:
        """Name the columns in which only some values describe failures."""
        found = []
        for place, values in self._values.items():
            others = {value for value in values if _NO_FAILURE.fullmatch(key(value))}
            if others and others != values:
                example = shlex.quote(f"{shortened(self._names[place])}={shortened(min(values - others))}")
                found.append(
                    f"Warning: every row counts as a failure, although {quoted(self._names[place])} has "
                    f"{listed(sorted(others), most=3)}. Select the failures, as in --where {example}."
                )
        return found


def is_end(event: str) -> bool:
    return _END.fullmatch(key(event)) is not None


def repair_times_h(records: Sequence[TraceRecord], times_h: Sequence[float]) -> dict[int, float]:
    """Pair each end with the oldest open start of its machine and cause. Returns durations by the start's index."""
    starts: defaultdict[tuple[str, ...], deque[int]] = defaultdict(deque)
    causes = {record.cause for record in records if not is_end(record.event)}
    ends_name_cause = all(record.cause in causes for record in records)
    durations_h = {}
    for index in sorted(range(len(records)), key=times_h.__getitem__):
        record = records[index]
        waiting = starts[record.rank, record.node, record.gpu, record.cause if ends_name_cause else ""]
        if not is_end(record.event):
            waiting.append(index)
        elif waiting:
            start = waiting.popleft()
            durations_h[start] = round(times_h[index] - times_h[start], 8)
    return durations_h


def failures_among(rows: list[TraceRecord], columns: Columns, notes: list[str]) -> list[TraceRecord]:
    """Leave out the rows in which a known layout describes machines that did not fail."""
    if not (columns.layout.only_with_cause and "cause" in columns.places):
        return rows
    records = [row for row in rows if row.cause]
    if skipped := len(rows) - len(records):
        notes.append(
            f"Skipped {counted(skipped, 'row')} without {quoted(columns.name('cause'))}: no failure."
        )
    return records
