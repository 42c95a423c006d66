"""Decide which column of a failure trace holds which field."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from keepstep.errors import UsageError
from keepstep.inputs.messages import quoted
from keepstep.inputs.tables import InputTable, listed

UNITS_S = {"ms": 0.001, "s": 1.0, "min": 60.0, "h": 3600.0, "d": 86_400.0}
UNIT_NAMES = {"ms": "milliseconds", "s": "seconds", "min": "minutes", "h": "hours", "d": "days"}
OWN_NAMES = {"time": "time_h", "kind": "kind", "cause": "cause", "rank": "rank", "repair": "repair_h"}

# The recognized names of each field, best first, without case, punctuation and units.
_NAMES = {
    "time": (
        "time failuretime failedat timestamp datetime eventtime starttime startedat started start occurredat "
        "occurred detectedat failtime timeoffailure dateandtime downat when ts unixtime epoch unix elapsed "
        "elapsedtime at t createdat created opened openedat timestart"
    ),
    "date": "date failuredate eventdate startdate incidentdate day",
    "kind": "kind failurekind",
    "cause": (
        "cause rootcause failurecause reason failurereason failuretype faulttype errortype category "
        "failurecategory type error fault failure component event eventtype xid description"
    ),
    "rank": "rank globalrank rankid worker",
    "node": (
        "node nodename hostname host nodeid nodenum hostid machine server instance instanceid location "
        "nodelist hostlist"
    ),
    "gpu": "gpu gpuindex gpuid localrank slot",
    "repair": "repair repairtime repairduration timetorepair ttr downtime outage",
    "end": (
        "end repairedat fixedat resolvedat restoredat endtime endedat ended repaired fixed resolved upat "
        "timeend"
    ),
}
FIELDS = tuple(_NAMES)
_UNIT_WORDS = {
    word: unit
    for unit, words in {
        "ms": "ms millis milliseconds",
        "s": "s sec secs second seconds",
        "min": "min mins minute minutes",
        "h": "h hr hrs hour hours",
        "d": "d days",
    }.items()
    for word in words.split()
}


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownColumns:
    """A published record, recognized by its column names.

    Attributes:
        columns: The column of each field.
        optional: Further columns, which a table may lack. The remaining fields are then found by their names.
        causes: Columns that are causes themselves: a row has text in the one that applies.
        kind: The kind of every failure.
        only_with_cause: Rows without a cause describe machines that did not fail.
        system: The column that tells clusters apart.
        node_gpus: GPUs per node, if the record fixes it.
    """

    name: str
    columns: Mapping[str, str]
    optional: Mapping[str, str] = field(default_factory=dict)
    causes: tuple[str, ...] = ()
    kind: str | None = None
    only_with_cause: bool = False
    system: str | None = None
    node_gpus: int | None = None
    date_order: str | None = None
    time_unit: str | None = None
    is_slurm: bool = False

    def fits(self, keys: Sequence[str]) -> bool:
        return key(OWN_NAMES["time"]) not in keys and all(key(name) in keys for name in self.columns.values())


_GENERIC = KnownColumns(name="", columns={})
SACCT = KnownColumns(
    name="Slurm's sacct",
    columns={"time": "End", "job": "JobID", "state": "State"},
    optional={"cause": "State", "node": "NodeList", "start": "Start"},
    system="Cluster",
    is_slurm=True,
)
SACCTMGR = KnownColumns(
    name="Slurm's sacctmgr show event",
    columns={"time": "TimeStart", "end": "TimeEnd", "node": "NodeName"},
    optional={"cause": "Reason", "state": "State"},
    kind="node",
    system="Cluster",
    is_slurm=True,
)
NESTED_CAUSE = "fault_type.Class"
_LAYOUTS = (
    SACCT,
    SACCTMGR,
    KnownColumns(
        name="InfiniteHBD's fault trace, whose times are days",
        columns={"time": "event_time", "node": "node_id", "cause": NESTED_CAUSE},
        kind="node",
        time_unit="d",
    ),
    KnownColumns(
        name="Titan's GPU lifetimes",
        columns={"time": "remove", "cause": "event", "node": "location"},
        kind="device",
        only_with_cause=True,
        node_gpus=1,
    ),
    KnownColumns(
        name="LANL's node failures",
        columns={"time": "Prob Started", "end": "Prob Fixed", "node": "nodenumz"},
        causes=("Facilities", "Hardware", "Human Error", "Network", "Undetermined", "Software"),
        kind="node",
        system="System",
        date_order="mdy",
    ),
)


@dataclass(frozen=True, slots=True)
class Columns:
    """The table's column names, and the position of each field that it has."""

    names: tuple[str, ...]
    layout: KnownColumns
    places: dict[str, int] = field(default_factory=dict)

    def name(self, of: str) -> str:
        return self.names[self.places[of]]

    def find(self, name: str) -> int | None:
        """Return the position of a column. An exact match wins over one in other case or punctuation."""
        if name in self.names:
            return self.names.index(name)
        return next((place for place, one in enumerate(self.names) if key(one) == key(name) != ""), None)

    def require(self, name: str, where: str, option: str) -> int:
        place = self.find(name)
        if place is None:
            raise UsageError(f"{where}: {option}: no column {quoted(name)}; found {listed(self.names)}")
        return place


def key(name: str) -> str:
    """Return a name without case, spaces and punctuation."""
    return "".join(_words(name))


def unit_of(name: str) -> str | None:
    """Return the unit that ends a column name, as in "time_h" or "Downtime (minutes)"."""
    words = _words(name)
    return _UNIT_WORDS.get(words[-1]) if words else None


def with_units(columns: Columns, units: Mapping[str, str]) -> Columns | None:
    """Add a row of units, given by field, to the column names. Returns None if it is a row of data."""
    if key(units["time"] or units["repair"]) not in _UNIT_WORDS:  # a date has no unit
        return None
    names = list(columns.names)
    for of, unit in units.items():
        if of in columns.places and key(unit) in _UNIT_WORDS and unit_of(columns.name(of)) is None:
            names[columns.places[of]] += f" ({key(unit)})"
    return replace(columns, names=tuple(names))


def header_score(cells: Sequence[str], chosen: Mapping[str, str]) -> int:
    """Rate a line as the header: by the fields that it names, above all the time."""
    places = _match(tuple(cells), chosen).places
    if "time" in places:
        return len(FIELDS) + len(places)
    return len(places) if len(places) > 1 else 0  # a row of data may contain one word such as "node"


def match_columns(table: InputTable, chosen: Mapping[str, str]) -> Columns:
    """Find each field's column. `chosen` overrides the recognized names, and "" leaves a field out.

    Raises:
        UsageError: If the time or a chosen column is missing, or a column that is used occurs twice.
    """
    columns = _match(table.columns, chosen)
    for of, name in chosen.items():
        if name:
            columns.require(name, table.where, f"--column {of}")
    lacks_time = "time" not in columns.places or columns.name("time") == "Elapsed"
    if lacks_time and "time" not in chosen and _is_from_sacct(columns.names):
        raise UsageError(f"{table.where}: no column 'End', which tells when a job failed")
    if "time" not in columns.places:
        raise UsageError(
            f"{table.where}: no time column (such as time_h or timestamp) among {listed(table.columns)}; "
            "add a header, or name the column with --column time=NAME"
        )
    for of in columns.places:
        name = columns.name(of)
        if (
            sum(other == name or (of not in chosen and key(other) == key(name)) for other in columns.names)
            > 1
        ):
            raise UsageError(f"{table.where}: the column {quoted(name)} occurs twice: rename or remove one")
    return columns


def describe_columns(columns: Columns, also_used: Sequence[int]) -> list[str]:
    """Return sentences that name the columns that were read under other names, and those that were not read."""
    notes = [f"Recognized the layout of {columns.layout.name}."] if columns.layout.name else []
    renamed = [
        f"{of} from {quoted(columns.name(of))}"
        for of in FIELDS
        if of in columns.places and key(columns.name(of)) != key(OWN_NAMES.get(of, of))
    ]
    if renamed:
        notes.append(f"Read {', '.join(renamed)} (--column).")
    used = {*columns.places.values(), *also_used}
    ignored = [name or f"unnamed column {at + 1}" for at, name in enumerate(columns.names) if at not in used]
    if ignored:
        notes.append(f"Ignored columns: {listed(ignored)}.")
    return notes


def _words(name: str) -> list[str]:
    return re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z][a-z]*$)", " ", name[:200]).lower())


def _stem(name: str) -> str:
    """Return a name's key without its unit or zone. A unit alone, such as "hours", names the time."""
    words = _words(name)
    if words and (words[-1] in _UNIT_WORDS or words[-1] in ("utc", "gmt", "local")):
        return "".join(words[:-2] if words[-2:-1] == ["in"] else words[:-1]) or "elapsed"
    return "".join(words)


def _is_from_sacct(names: Sequence[str]) -> bool:
    """Recognize a format that lacks some of `SACCT.columns`, by Slurm's own spelling."""
    return "State" in names and not {"JobID", "JobIDRaw", "NodeList"}.isdisjoint(names)


def layout_of(names: Sequence[str]) -> KnownColumns:
    """Return the layout that a header belongs to."""
    keys = [key(name) for name in names]
    if known := next((layout for layout in _LAYOUTS if layout.fits(keys)), None):
        return known
    if not _is_from_sacct(names) or key(OWN_NAMES["time"]) in keys:
        return _GENERIC
    return SACCT if "End" in names or "Start" in names else _GENERIC


def _match(names: tuple[str, ...], chosen: Mapping[str, str]) -> Columns:
    keys, stems = [key(name) for name in names], [_stem(name) for name in names]
    columns = Columns(names, layout_of(names))
    places, given = columns.places, {**columns.layout.columns, **columns.layout.optional, **chosen}
    if columns.layout is SACCT and "JobIDRaw" in names:
        given["job"] = "JobIDRaw"
    if columns.layout is SACCT and "end" not in keys:
        del given["start"]  # which leaves that column free to be the time
    for of, name in given.items():
        if name and (place := columns.find(name)) is not None:
            places[of] = place
    for of in FIELDS if columns.layout is _GENERIC or columns.layout.optional else ():
        if of in chosen or of in places or (of == "date" and "date" not in stems and "time" in chosen):
            continue
        own = [place for place, one in enumerate(keys) if one == key(OWN_NAMES.get(of, of))]
        others = [place for name in _NAMES[of].split() for place, stem in enumerate(stems) if stem == name]
        if free := [place for place in own + others if place not in places.values()]:
            places[of] = free[0]
    if "time" not in places and "time" not in given and "date" in places:
        places["time"] = places.pop("date")
    return columns
