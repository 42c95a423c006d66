"""The table style of the network views."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from keepstep.client.views.console import Table


def plain_table(names: Sequence[str], figures: Sequence[str], rows: Iterable[Sequence[str]]) -> Table:
    """Return a table without borders: columns of names, then right-aligned columns of figures."""
    table = Table(box=None, pad_edge=False)
    for heading in names:
        table.add_column(heading)
    for heading in figures:
        table.add_column(heading, justify="right")
    for row in rows:
        table.add_row(*row)
    return table
