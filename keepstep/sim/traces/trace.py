"""Read failure traces (see docs/reference/traces.md).

The bundled sample has the causes and counts published for Llama 3. Times and ranks were not published and are
random.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import compress
from pathlib import Path
from random import Random
from typing import Any

from keepstep.errors import UsageError
from keepstep.inputs.messages import quoted
from keepstep.inputs.tables import InputTable, is_missing, listed, read_table, with_nested
from keepstep.sim.rates import CAUSES
from keepstep.sim.traces.slurm_history import SlurmHistory, outcome_places
from keepstep.sim.traces.slurm_tables import repaired_rows, working_command
from keepstep.sim.traces.trace_columns import (
    NESTED_CAUSE,
    Columns,
    describe_columns,
    header_score,
    layout_of,
    match_columns,
    with_units,
)
from keepstep.sim.traces.trace_options import KINDS, TraceOptions, TraceRecord
from keepstep.sim.traces.trace_ranks import read_ranks
from keepstep.sim.traces.trace_rows import RowCategories, failures_among, is_end, repair_times_h
from keepstep.sim.traces.trace_times import TimeReader
from keepstep.system.paths import exists

SAMPLE = "llama3"
SAMPLE_FILE = Path(__file__).with_name("llama3.csv")
SAMPLE_DAYS, SAMPLE_RANKS = 54, 16_384
_KIND_OF = {cause.lower(): kind for cause, kind, _ in CAUSES} | {kind: kind for kind in KINDS}
_KIND_OF |= {"node_fail": "node"}


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceFailure:
    """One failure. `time_h` is in hours since the start of the trace. `rank` and `repair_h` are optional."""

    time_h: float
    kind: str
    cause: str
    rank: int | None = None
    repair_h: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Trace:
    """The failures of a trace in order of time, and what was assumed to read them.

    Attributes:
        gpus: The size of the cluster that was observed, or None if nothing indicates it.
        duration_h: How long it was observed.
        assumptions: Sentences for the user.
        simultaneous: Further nodes that were lost in one of `failures`. They do not add to the failure rate.
    """

    failures: list[TraceFailure]
    gpus: int | None
    duration_h: float
    assumptions: tuple[str, ...]
    simultaneous: tuple[TraceFailure, ...] = ()

    def summary(self) -> str:
        """Return a phrase such as "3 failures on 41 GPUs in 720 h"."""
        size = f" on {_counted(self.gpus, 'GPU')}" if self.gpus is not None else ""
        return f"{_counted(len(self.failures), 'failure')}{size} in {_hours(self.duration_h)}"

    def assuming(self, sentence: str) -> Trace:
        return replace(self, assumptions=(*self.assumptions, sentence))

    def describe(self) -> list[str]:
        return [f"Trace: {self.summary()}.", *self.assumptions]

    def body(self) -> dict[str, Any]:
        """Return the trace's size and assumptions as JSON values."""
        return {
            "summary": self.summary(),
            "failures": len(self.failures),
            "gpus": self.gpus,
            "duration_h": self.duration_h,
            "assumptions": list(self.assumptions),
        }


def load(path: Path) -> list[TraceFailure]:
    """Return the failures of a trace that needs no options."""
    return read(path, TraceOptions()).failures


def read(path: Path, options: TraceOptions) -> Trace:
    """Read a trace. "llama3" selects the sample. Raises UsageError, with the line of a bad value."""
    if str(path) == SAMPLE and not exists(path):
        path = SAMPLE_FILE
        options = replace(
            options, gpus=options.gpus or SAMPLE_RANKS, duration_h=options.duration_h or SAMPLE_DAYS * 24.0
        )
    try:
        return _read(path, options)
    except UsageError as error:
        if (command := working_command(path)) is None:
            raise
        problem = str(error).removesuffix(": split the file")
        raise UsageError(f"{problem}. This command writes a suitable trace: {command}") from None


def _read(path: Path, options: TraceOptions) -> Trace:
    table = read_table(
        path, lambda cells: header_score(cells, options.columns), lambda header: layout_of(header).is_slurm
    )
    if not table.columns:
        raise UsageError(f"{path} has no failures")
    table = with_nested(table, [*options.columns.values(), *options.where, NESTED_CAUSE])
    columns = match_columns(table, options.columns)
    options = replace(options, time_unit=options.time_unit or columns.layout.time_unit)
    notes: list[str] = []
    filters = {
        columns.require(name, table.where, "--where"): {value.casefold() for value in values}
        for name, values in options.where.items()
    }
    categories = RowCategories(columns, filters)
    rows = _select(table, columns, options, filters, categories, notes)
    if rows and (named := with_units(columns, {"time": rows[0].time, "repair": rows[0].repair})):
        notes.append(f"Read {rows[0].where} as the columns' units.")
        columns, rows = named, rows[1:]
    slurm = SlurmHistory(rows, columns, options, table.delimiter, notes) if columns.layout.is_slurm else None
    records = slurm.failures(filters) if slurm else failures_among(rows, columns, notes)
    if not records:
        raise UsageError(f"{path} has no failures" + (" that match --where" if options.where else ""))
    clock = TimeReader(records, columns, options, table.delimiter, notes)
    times_h, repairs_h = clock.times_h(), clock.repairs_h()
    if categories.has_events:
        paired_h = repair_times_h(records, times_h)
        starts = [index for index, record in enumerate(records) if not is_end(record.event)]
        notes.append(f"Read {_counted(len(records) - len(starts), 'row')} as the end of an earlier failure.")
        records, times_h = [records[index] for index in starts], [times_h[index] for index in starts]
        repairs_h = [paired_h.get(index, repairs_h[index]) for index in starts]
    else:
        notes += categories.warnings()
    kinds = _kinds(records, columns, options, notes)
    ranks, gpus = read_ranks(records, rows, columns, options, notes)
    failures = [
        TraceFailure(time_h=time_h, kind=kind, cause=record.cause or kind, rank=rank, repair_h=repair_h)
        for record, time_h, kind, rank, repair_h in zip(
            records, times_h, kinds, ranks, repairs_h, strict=True
        )
    ]
    simultaneous = tuple(compress(failures, (record.is_simultaneous for record in records)))
    failures = list(compress(failures, (not record.is_simultaneous for record in records)))
    failures.sort(key=lambda failure: failure.time_h)
    if repeats := len(failures) - len(set(failures)):
        notes.append(f"Counted {_counted(repeats, 'row')} that repeat an earlier failure exactly.")
    if slurm and clock.dated and options.duration_h is None:
        duration_h = slurm.period_h()
    else:
        duration_h = _duration_h(failures[-1].time_h, clock.dated, options, notes)
    return Trace(
        failures=failures,
        gpus=gpus,
        duration_h=duration_h,
        assumptions=(*table.notes, *notes),
        simultaneous=simultaneous,
    )


def _select(
    table: InputTable,
    columns: Columns,
    options: TraceOptions,
    filters: Mapping[int, set[str]],
    categories: RowCategories,
    notes: list[str],
) -> list[TraceRecord]:
    """Return the fields of the rows that match --where, and of Slurm's that differ only in their outcome."""
    layout = columns.layout
    named = () if "cause" in options.columns else layout.causes
    causes = [place for name in named if (place := columns.find(name)) is not None]
    system = columns.find(layout.system) if layout.system else None
    records, total = [], 0
    outcomes = outcome_places(columns) if layout.is_slurm else set()
    rows = (
        repaired_rows(table, columns, {*columns.places.values(), *filters}) if layout.is_slurm else table.rows
    )
    for row in rows:
        total += 1
        unmatched = [place for place, values in filters.items() if row.cells[place].casefold() not in values]
        if not outcomes.issuperset(unmatched):
            continue
        fields: dict[str, Any] = {
            of: cell for of, place in columns.places.items() if not is_missing(cell := row.cells[place])
        }
        if cause := next(
            (columns.names[place] for place in causes if not is_missing(row.cells[place])), None
        ):
            fields["cause"] = cause
        categories.add(row.cells)
        if categories.event_place is not None:
            fields["event"] = row.cells[categories.event_place]
        record = TraceRecord(
            row.where, system="" if system is None else row.cells[system], is_selected=not unmatched, **fields
        )
        # pandas writes an empty row as its index and missing values.
        if any(fields.values()) or any(
            name and not is_missing(cell) for name, cell in zip(columns.names, row.cells, strict=True)
        ):
            records.append(record)
    used = [*filters, *causes, system, categories.event_place if categories.has_events else None]
    notes += describe_columns(columns, [place for place in used if place is not None])
    if filters:
        selected = sum(record.is_selected for record in records)
        notes.append(f"Selected {selected:,} of {_counted(total, 'row')} (--where).")
    if system is not None and len(systems := dict.fromkeys(record.system for record in records)) > 1:
        example = f"--where {columns.names[system]}={next(iter(systems))}"
        notes.append(f"Warning: the trace mixes {len(systems):,} systems. Select one, as in {example}.")
    return records


def _kinds(
    records: Sequence[TraceRecord], columns: Columns, options: TraceOptions, notes: list[str]
) -> list[str]:
    """Return each failure's kind: the user's choice, the row's own, a known cause's, or the default."""
    layout = columns.layout
    by_node = "node" in columns.places and not {"rank", "gpu"} & columns.places.keys()
    default = options.default_kind or layout.kind or ("node" if by_node else "device")
    known = {} if layout.kind else _KIND_OF
    kinds = []
    defaulted: Counter[str] = Counter()
    for record in records:
        own, cause = record.kind.casefold(), record.cause.casefold()
        kind = options.kinds.get(cause) or options.kinds.get(own) or _KIND_OF.get(own)
        if kind is None and own and options.default_kind is None:
            raise UsageError(
                f"{record.where}: kind is {quoted(record.kind)}; expected one of: {', '.join(KINDS)} "
                "(or translate it with --kind VALUE=KIND)"
            )
        kind = kind or known.get(cause)
        if kind is None:
            defaulted[record.kind or record.cause] += 1
        kinds.append(kind or default)
    if defaulted:
        labels = listed((label for label, _ in defaulted.most_common() if label), most=5)
        notes.append(
            f"Assumed the kind {default!r} for {_counted(defaulted.total(), 'failure')}"
            f"{labels and ': '}{labels} (--kind)."
        )
    labels_seen = {label.casefold() for record in records for label in (record.kind, record.cause)}
    if unused := [label for label in options.kinds if label not in labels_seen]:
        notes.append(f"Warning: --kind names no cause or kind in the trace: {listed(unused)}.")
    return kinds


def _duration_h(last_h: float, dated: bool, options: TraceOptions, notes: list[str]) -> float:
    if options.duration_h is None:
        start = "the first failure" if dated else "time 0"
        notes.append(f"Assumed that the trace lasts from {start} to the last failure (--trace-duration).")
        return last_h
    if options.duration_h < last_h:
        raise UsageError(
            f"--trace-duration is {_hours(options.duration_h)}, but the last failure comes after {_hours(last_h)}"
        )
    return options.duration_h


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def _hours(time_h: float) -> str:
    return f"{time_h:,.0f} h" if time_h >= 100 else f"{time_h:.3g} h"


def sample(seed: int = 3) -> str:
    """Generate the bundled sample: `python -c "from keepstep.sim.traces.trace import sample; print(sample(),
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
    return "\n".join(["time_h,kind,cause,rank", *lines]) + "\n"
