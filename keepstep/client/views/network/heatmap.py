"""Draw a measure of host pairs as a heat map of digits, which needs neither colour nor Unicode."""

from __future__ import annotations

import bisect
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from rich.cells import cell_len

from keepstep.client.views.console import Text
from keepstep.client.views.network.formatting import shorten
from keepstep.escaping import for_terminal

MAX_CELLS = 48
MAX_LABEL_CHARS = 20
NOT_PROBED = "."
NO_VALUE = "?"
_STYLES = (
    "green",
    "green",
    "green",
    "cyan",
    "cyan",
    "yellow",
    "yellow",
    "red",
    "bold red",
    "bold reverse red",
)


@dataclass(frozen=True, slots=True)
class Scale:
    """Nine ascending limits. A value's digit is the number of limits that it reaches.

    The limits are fixed, so that noise in a healthy network never looks like a fault.
    """

    limits: tuple[float, ...]
    format: Callable[[float | None], str]

    def level(self, value: float) -> int:
        return bisect.bisect_right(self.limits, value)


def heat_map(
    hosts: Sequence[str], values: Mapping[tuple[str, str], float | None], scale: Scale, width: int
) -> list[Text]:
    """Return the lines of a map with a row per sender and a column per receiver, and its legend.

    If the hosts do not fit in `width` columns, a cell covers a block of hosts and shows their worst pair.
    """
    names = [for_terminal(host) for host in hosts]
    label_width = min(max(map(cell_len, names)), MAX_LABEL_CHARS, max(width // 4, 4))
    room = max(width - label_width - 4, 1)
    block = math.ceil(len(hosts) / min(room, MAX_CELLS))
    count = math.ceil(len(hosts) / block)
    pitch = min(room // count, 3)

    position = {host: index // block for index, host in enumerate(hosts)}
    cells: dict[tuple[int, int], list[float | None]] = {}
    for (source, target), value in values.items():
        cells.setdefault((position[source], position[target]), []).append(value)

    lines = [Text(" " * (label_width + 4) + _ruler(count, pitch), "dim")]
    for row in range(count):
        label = _fit(names[row * block], label_width)
        line = Text.assemble((f"{row + 1:>2} ", "dim"), f"{label} ")
        for column in range(count):
            line.append(" " * (pitch - 1))
            line.append(*_symbol(cells.get((row, column), ()), scale))
        lines.append(line)
    lines += [Text(), *_legend(scale, width)]
    lines.append(Text("Rows send and columns receive, in the same order."))
    if block > 1:
        lines.append(
            Text(f"A cell shows the worst pair of {block} by {block} hosts; a row names its first host.")
        )
    return lines


def _fit(name: str, width: int) -> str:
    """Shorten and pad a name to `width` terminal cells. Some characters take two."""
    label = next(text for size in range(width, 0, -1) if cell_len(text := shorten(name, size)) <= width)
    return label + " " * (width - cell_len(label))


def _ruler(count: int, pitch: int) -> str:
    """Return the column numbers, each ending above its column. Narrow columns get every fifth."""
    step = 1 if pitch > len(str(count)) else 5
    return "".join(str(number).rjust(step * pitch) for number in range(step, count + 1, step))


def _symbol(values: Sequence[float | None], scale: Scale) -> tuple[str, str]:
    known = [value for value in values if value is not None]
    if not known:
        return (NO_VALUE, "magenta") if values else (NOT_PROBED, "dim")
    level = scale.level(max(known))
    return str(level), _STYLES[level]


def _legend(scale: Scale, width: int) -> list[Text]:
    entries = [
        ("0", _STYLES[0], f"<{scale.format(scale.limits[0])}"),
        *(
            (str(level), _STYLES[level], f">={scale.format(low)}")
            for level, low in enumerate(scale.limits, 1)
        ),
        (NOT_PROBED, "dim", "not probed"),
        (NO_VALUE, "magenta", "no value"),
    ]
    lines = [Text()]
    for symbol, style, meaning in entries:
        entry = Text.assemble((symbol, style), f" {meaning}")
        if len(lines[-1]) + len(entry) + 3 > width:
            lines.append(Text())
        lines[-1].append("   " if len(lines[-1]) else "").append(entry)
    return lines
