"""What the user says about a failure trace, and the trace's rows before they are interpreted."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

KINDS = ("process", "device", "hang", "link", "node", "bug")


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceOptions:
    """How to read a trace. Whatever is None is inferred, and reported as an assumption.

    Attributes:
        columns: Column names by field. "" leaves the field out.
        where: The values that a row may have, by column name.
        kinds: Kinds by case-folded cause, or by the trace's own word for a kind.
        default_kind: The kind of failures for which nothing else gives one.
        gpus: The number of GPUs that were observed.
        duration_h: How long they were observed.
        node_gpus: GPUs per node, for traces that name nodes.
    """

    columns: Mapping[str, str] = field(default_factory=dict)
    where: Mapping[str, Sequence[str]] = field(default_factory=dict)
    kinds: Mapping[str, str] = field(default_factory=dict)
    default_kind: str | None = None
    date_order: str | None = None
    time_unit: str | None = None
    repair_unit: str | None = None
    decimal_comma: bool | None = None
    gpus: int | None = None
    duration_h: float | None = None
    node_gpus: int = 8


@dataclass(slots=True)
class TraceRecord:
    """The location of a row, and the text of each field. A missing value is "".

    Attributes:
        is_selected: False if --where rules it out as a failure, but it still shows what was observed.
        is_simultaneous: It is a further node of a failure that another record stands for.
    """

    where: str
    time: str = ""
    date: str = ""
    kind: str = ""
    cause: str = ""
    rank: str = ""
    node: str = ""
    gpu: str = ""
    repair: str = ""
    end: str = ""
    system: str = ""
    job: str = ""
    state: str = ""
    event: str = ""
    start: str = ""
    is_selected: bool = True
    is_simultaneous: bool = False
