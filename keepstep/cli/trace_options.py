"""The options that `keepstep cost` and `keepstep simulate` share, which describe a failure trace."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from keepstep.cli.declaration import Option
from keepstep.errors import UsageError

if TYPE_CHECKING:
    from keepstep.sim.traces.trace_options import TraceOptions

MAX_DURATION_DAYS = 10_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceFlags:
    """How to read a failure trace."""

    column: Annotated[
        list[str] | None,
        Option(
            metavar="FIELD=NAME",
            help="Trace: column that holds time, date, kind, cause, rank, node, gpu, repair or end. An "
            "empty NAME leaves the field out. Repeatable.",
        ),
    ] = None
    where: Annotated[
        list[str] | None,
        Option(
            metavar="NAME=VALUE",
            help="Trace: read only rows with this value in this column. Repeat it to allow more values or "
            "to test more columns.",
        ),
    ] = None
    kind: Annotated[
        list[str] | None,
        Option(
            metavar="[CAUSE=]KIND",
            help="Trace: kind of the failures with this cause, or of all that have none. KIND is process, "
            "device, hang, link, node or bug. Repeatable.",
        ),
    ] = None
    date_order: Annotated[
        str | None,
        Option(
            metavar="dmy|mdy|ymd",
            help="Trace: order of day, month and year in dates such as 01/02/2025. [default: the only "
            "order that fits]",
        ),
    ] = None
    time_unit: Annotated[
        str | None,
        Option(
            metavar="ms|s|min|h|d",
            help="Trace: unit of times that are plain numbers, counted from the start. [default: from the "
            "column's name and values]",
        ),
    ] = None
    repair_unit: Annotated[
        str | None,
        Option(
            metavar="ms|s|min|h|d",
            help="Trace: unit of repair times that are plain numbers. [default: from the column's name, or"
            " h]",
        ),
    ] = None
    decimal_mark: Annotated[
        str | None,
        Option(
            metavar="point|comma",
            help="Trace: decimal mark of numbers such as 1,234. [default: from the other numbers]",
        ),
    ] = None
    trace_gpus: Annotated[
        int | None,
        Option(
            min=1,
            max=10**9,
            metavar="N",
            help="Trace: number of GPUs that were observed. [default: from its ranks or nodes]",
        ),
    ] = None
    trace_duration: Annotated[
        str | None,
        Option(metavar="TIME", help="Trace: how long they were observed. [default: until the last failure]"),
    ] = None

    def parse(self, node_gpus: int) -> TraceOptions:
        """Validate the options as typed. Raises UsageError."""
        from keepstep.inputs.times import ORDERS
        from keepstep.sim.traces.trace_columns import FIELDS, OWN_NAMES, unit_of
        from keepstep.sim.traces.trace_options import KINDS, TraceOptions

        fields = {name: of for of, name in OWN_NAMES.items()}
        columns = {}
        for text in self.column or ():
            of, name = _pair(text, "--column", "FIELD=NAME, such as time=Started")
            columns[_choice(fields.get(of, of), "the field in --column", FIELDS)] = name
        filters: dict[str, list[str]] = {}
        for text in self.where or ():
            name, value = _pair(text, "--where", "NAME=VALUE, such as cluster=a")
            filters.setdefault(name, []).append(value)
        kinds = {
            cause.strip().casefold(): _choice(value, "--kind", KINDS)
            for cause, _, value in (text.rpartition("=") for text in self.kind or ())
        }
        default_kind = kinds.pop("", None)
        duration_h = (
            None
            if self.trace_duration is None
            else bounded_duration_s(self.trace_duration, "--trace-duration") / 3600
        )
        if duration_h == 0:
            raise UsageError("--trace-duration must be above 0")

        def unit(text: str | None, option: str) -> str | None:
            return text and _choice(unit_of(text) or text, option, ("ms", "s", "min", "h", "d"))

        mark = self.decimal_mark and {".": "point", ",": "comma"}.get(self.decimal_mark, self.decimal_mark)
        return TraceOptions(
            columns=columns,
            where=filters,
            kinds=kinds,
            default_kind=default_kind,
            date_order=self.date_order and _choice(self.date_order, "--date-order", ORDERS),
            time_unit=unit(self.time_unit, "--time-unit"),
            repair_unit=unit(self.repair_unit, "--repair-unit"),
            decimal_comma=_choice(mark, "--decimal-mark", ("point", "comma")) == "comma" if mark else None,
            gpus=self.trace_gpus,
            duration_h=duration_h,
            node_gpus=node_gpus,
        )


def bounded_duration_s(text: str, option: str, most_days: int = MAX_DURATION_DAYS) -> float:
    """Parse a duration that is short enough for the models' arithmetic. Raises UsageError."""
    from keepstep.inputs.quantities import duration_s

    length_s = duration_s(text, option)
    if length_s > most_days * 86_400:
        raise UsageError(f"{option} must be {most_days:,} days or less, not {text}")
    return length_s


def _pair(text: str, option: str, form: str) -> tuple[str, str]:
    left, equals, right = text.partition("=")
    if not equals or not left.strip():
        raise UsageError(f"{option} must be {form}, not {text!r}")
    return left.strip(), right.strip()


def _choice(text: str, option: str, choices: Collection[str]) -> str:
    choice = text.strip().lower()
    if choice not in choices:
        raise UsageError(f"{option} must be one of {', '.join(choices)}, not {text!r}")
    return choice
