"""Repair the rows of Slurm's commands, which neither quote a delimiter nor keep a long value whole."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise
from pathlib import Path

from keepstep.core.text import counted
from keepstep.errors import UsageError
from keepstep.inputs.messages import quoted
from keepstep.inputs.tables import InputTable, Row
from keepstep.sim.traces.trace_columns import SACCTMGR, Columns, key
from keepstep.system.paths import is_file

SACCT_COMMAND = (
    "sacct --allusers --allocations --duplicates --parsable2 --starttime now-90days "
    "--format JobID,State,End,NodeList"
)
SACCTMGR_COMMAND = (
    "sacctmgr --parsable2 show event Start=now-90days Format=Cluster,NodeName,TimeStart,TimeEnd,State,Reason"
)
JOB_STEP = re.compile(r"[\d_+]+\.\S+")

_HEADER_BYTES = 4096
_FREE_TEXT = re.compile("jobname|constraints|submitline|(admin|system)?comment|extra|licenses|workdir")
# What a cell can hold, by the key of its column.
_FORMS = {
    name: re.compile(form)
    for names, form in {
        "jobid jobidraw": r"\d[\d_+]*([.\[].*)?",
        "state": r"[A-Z_+]{4,}\W*( by \d+)?",
        "submit eligible start end timestart timeend": r"\d+[-/.]\d+[-/.]\d.*|\d{9,}|Unknown|None|",
        "elapsed": r"[\d-]+:[\d:]+|INVALID",
        "exitcode": r"\d+:\d+",
        "nnodes ncpus alloccpus reqcpus": r"[\d.]+[KM]?",
        "nodelist": r"[^\W\d][\w\[\],.+-]*|None assigned",
    }.items()
    for name in names.split()
}


def working_command(path: Path) -> str | None:
    """Return the command that writes a readable trace, if the file starts like the output of one of Slurm's."""
    try:
        if not is_file(path):  # a pipe cannot be read twice
            return None
        with open(path, "rb") as file:
            words = set(re.findall(rb"\w+", file.read(_HEADER_BYTES)))
    except OSError:
        return None
    if words & {b"JobID", b"JobIDRaw", b"NodeList", b"NODE_FAIL"}:
        return SACCT_COMMAND
    return SACCTMGR_COMMAND if words & {b"TimeStart", b"TimeEnd"} else None


def repaired_rows(table: InputTable, columns: Columns, used: Collection[int]) -> Iterator[Row]:
    """Yield rows with one cell per column. The table's notes get the doubts about the columns in `used`."""
    joiner = _CellJoiner(columns)
    shortened: dict[int, str] = {}
    ambiguous: list[str] = []
    for row in table.rows:
        cells = row.cells
        if len(cells) > len(columns.names):
            cells, alternative = joiner.readings(row)
            if any(cells[place] != alternative[place] for place in used):
                ambiguous.append(row.where)
        for place in used:
            # The rest of a step's name and the user who cancelled a job do not matter.
            if (cell := cells[place]).endswith("+") and not (JOB_STEP.fullmatch(cell) or "CANCELLED" in cell):
                shortened.setdefault(place, cell)
        yield Row(row.where, cells)
    for place, cell in shortened.items():
        table.notes.append(
            f"Warning: Slurm has shortened values of {quoted(columns.names[place])}, such as {quoted(cell)}, "
            "so the failure rate may be far off. Run its command with --parsable2."
        )
    if ambiguous:
        table.notes.append(
            f"Warning: in {counted(len(ambiguous), 'row')}, first at {ambiguous[0]}, it is unclear which value "
            "contains a '|'. Leave the columns of free text out of Slurm's format."
        )


class _CellJoiner:
    """Gives a row's surplus cells to its columns of free text.

    Those columns divide the others into runs. Each run is shifted right by the surplus cells before it, and the
    forms of its values tell by how many.
    """

    def __init__(self, columns: Columns) -> None:
        keys = [key(name) for name in columns.names]
        self._forms = [_FORMS.get(name) for name in keys]
        self._free = [
            place
            for place, name in enumerate(keys)
            if _FREE_TEXT.fullmatch(name) or (name == "reason" and columns.layout is SACCTMGR)
        ]

    def readings(self, row: Row) -> tuple[Sequence[str], Sequence[str]]:
        """Return the cells with the surplus as far right, and as far left, as it fits. Raises UsageError."""
        cells, width = row.cells, len(self._forms)
        if not any(cells[width:]) and (not self._free or self._fits(cells, range(width), 0)):
            return cells[:width], cells[:width]  # it only has trailing delimiters
        surplus = len(cells) - width
        runs = [range(start + 1, end) for start, end in pairwise([*self._free, width])]
        fitting = [[shift for shift in range(surplus + 1) if self._fits(cells, run, shift)] for run in runs]
        least, most = [0], [surplus]
        for shifts in fitting[:-1]:
            least.append(min((shift for shift in shifts if shift >= least[-1]), default=surplus + 1))
        if not runs or least[-1] > surplus or surplus not in fitting[-1]:
            raise UsageError(f"{row.where}: {len(cells):,} values, but the header has {width} columns")
        for shifts in reversed(fitting[:-1]):
            most.insert(0, max(shift for shift in shifts if shift <= most[0]))
        return self._joined(cells, [*least, surplus]), self._joined(cells, [0, *most])

    def _fits(self, cells: Sequence[str], run: range, shift: int) -> bool:
        return all(form.fullmatch(cells[place + shift]) for place in run if (form := self._forms[place]))

    def _joined(self, cells: Sequence[str], shifts: Sequence[int]) -> list[str]:
        joined = list(cells)
        for place, (before, after) in zip(self._free, pairwise(shifts), strict=True):
            parts = slice(place, place + 1 + after - before)
            joined[parts] = ["|".join(joined[parts])]
        return joined
