"""The options that `keepstep cost` and `keepstep simulate` share, which describe a failure trace."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Annotated

from keepstep.cli.declaration import Option
from keepstep.errors import UsageError

if TYPE_CHECKING:
    from keepstep.sim.trace_options import TraceOptions

MAX_DURATION_DAYS = 10_000_000

# fmt: off
Column = Annotated[list[str] | None, Option("--column", metavar="FIELD=NAME", help="Trace: column that holds time, date, kind, cause, rank, node, gpu, repair or end. An empty NAME leaves the field out. Repeatable.")]
Where = Annotated[list[str] | None, Option("--where", metavar="NAME=VALUE", help="Trace: read only rows with this value in this column. Repeat it to allow more values or to test more columns.")]
Kind = Annotated[list[str] | None, Option("--kind", metavar="[CAUSE=]KIND", help="Trace: kind of the failures with this cause, or of all that have none. KIND is process, device, hang, link, node or bug. Repeatable.")]
DateOrder = Annotated[str | None, Option("--date-order", metavar="dmy|mdy|ymd", help="Trace: order of day, month and year in dates such as 01/02/2025. [default: the only order that fits]")]
TimeUnit = Annotated[str | None, Option("--time-unit", metavar="ms|s|min|h|d", help="Trace: unit of times that are plain numbers, counted from the start. [default: from the column's name and values]")]
RepairUnit = Annotated[str | None, Option("--repair-unit", metavar="ms|s|min|h|d", help="Trace: unit of repair times that are plain numbers. [default: from the column's name, or h]")]
DecimalMark = Annotated[str | None, Option("--decimal-mark", metavar="point|comma", help="Trace: decimal mark of numbers such as 1,234. [default: from the other numbers]")]
Gpus = Annotated[int | None, Option("--trace-gpus", min=1, max=10**9, metavar="N", help="Trace: number of GPUs that were observed. [default: from its ranks or nodes]")]
Duration = Annotated[str | None, Option("--trace-duration", metavar="TIME", help="Trace: how long they were observed. [default: until the last failure]")]
# fmt: on


def parse(
    *,
    column: list[str] | None,
    where: list[str] | None,
    kind: list[str] | None,
    date_order: str | None,
    time_unit: str | None,
    repair_unit: str | None,
    decimal_mark: str | None,
    gpus: int | None,
    duration: str | None,
    node_gpus: int,
) -> TraceOptions:
    """Validate the options as typed. Raises UsageError."""
    from keepstep.inputs.times import ORDERS
    from keepstep.sim.trace_columns import FIELDS, OWN_NAMES, unit_of
    from keepstep.sim.trace_options import KINDS, TraceOptions

    fields = {name: of for of, name in OWN_NAMES.items()}
    columns = {}
    for text in column or ():
        of, name = _pair(text, "--column", "FIELD=NAME, such as time=Started")
        columns[_choice(fields.get(of, of), "the field in --column", FIELDS)] = name
    filters: dict[str, list[str]] = {}
    for text in where or ():
        name, value = _pair(text, "--where", "NAME=VALUE, such as cluster=a")
        filters.setdefault(name, []).append(value)
    kinds = {
        cause.strip().casefold(): _choice(value, "--kind", KINDS)
        for cause, _, value in (text.rpartition("=") for text in kind or ())
    }
    default_kind = kinds.pop("", None)
    duration_h = None if duration is None else bounded_duration_s(duration, "--trace-duration") / 3600
    if duration_h == 0:
        raise UsageError("--trace-duration must be above 0")

    def unit(text: str | None, option: str) -> str | None:
        return text and _choice(unit_of(text) or text, option, ("ms", "s", "min", "h", "d"))

    mark = decimal_mark and {".": "point", ",": "comma"}.get(decimal_mark, decimal_mark)
    return TraceOptions(
        columns=columns,
        where=filters,
        kinds=kinds,
        default_kind=default_kind,
        date_order=date_order and _choice(date_order, "--date-order", ORDERS),
        time_unit=unit(time_unit, "--time-unit"),
        repair_unit=unit(repair_unit, "--repair-unit"),
        decimal_comma=_choice(mark, "--decimal-mark", ("point", "comma")) == "comma" if mark else None,
        gpus=gpus,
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
