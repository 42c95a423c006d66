"""Print a cost analysis, and write its output files."""

from __future__ import annotations

from pathlib import Path
from textwrap import wrap

from keepstep.tools.cost.analysis import CostAnalysis
from keepstep.tools.cost.tables import describe_inputs, tables, text_sections

HEADING_WIDTH = 8


def show(analysis: CostAnalysis) -> None:
    """Print the inputs, the tables and the text sections."""
    from rich.console import Group

    from keepstep.client.views.console import Console, Table, Text

    console = Console()
    for sentence in describe_inputs(analysis):
        console.print(Text(sentence))
    for table in tables(analysis):
        drawn = Table(box=None, padding=(0, 1, 0, 0))
        for place, column in enumerate(table.columns):
            # Wrap headings but not cells, so that the table fits in 80 columns.
            heading = Group(*wrap(column, HEADING_WIDTH, break_long_words=False))
            drawn.add_column(heading, justify="right" if place else "left", no_wrap=True)
        for row in table.rows:
            drawn.add_row(*map(Text, row))
        console.print()
        console.print(Text(table.title, style="bold"))
        console.print(drawn)
    for title, sentences in text_sections(analysis):
        console.print()
        console.print(Text(title, style="bold"))
        for sentence in sentences:
            console.print(Text(f"- {sentence}"))


def write_file(name: str, data: bytes) -> None:
    """Write a file, creating its directory. Raises UsageError on failure."""
    from keepstep.errors import UsageError

    try:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(data)
    except OSError as error:
        raise UsageError(f"cannot write {name}: {error.strerror or error}") from None
