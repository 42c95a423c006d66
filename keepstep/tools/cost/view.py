"""How an analysis of costs looks in a terminal, and how files are written."""

from __future__ import annotations

from pathlib import Path
from textwrap import wrap

from keepstep.tools.cost.analysis import Analysis
from keepstep.tools.cost.tables import given, tables, words

HEADING_WIDTH = 8


def show(analysis: Analysis) -> None:
    """Tables first, then what has to be said beside them."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    console = Console()
    for sentence in given(analysis):
        console.print(Text(sentence))
    for table in tables(analysis):
        drawn = Table(box=None, padding=(0, 1, 0, 0))
        for place, column in enumerate(table.columns):
            # Headings may break, cells never: it fits 80 columns.
            heading = "\n".join(wrap(column, HEADING_WIDTH, break_long_words=False))
            drawn.add_column(heading, justify="right" if place else "left", no_wrap=True)
        for row in table.rows:
            drawn.add_row(*map(Text, row))
        console.print()
        console.print(Text(table.title, style="bold"))
        console.print(drawn)
    for title, sentences in words(analysis):
        console.print()
        console.print(Text(title, style="bold"))
        for sentence in sentences:
            console.print(Text(f"- {sentence}"))


def write_file(name: str, data: bytes) -> None:
    """Raises UsageError when the file cannot be written."""
    from keepstep.errors import UsageError

    try:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(data)
    except OSError as error:
        raise UsageError(f"cannot write {name}: {error.strerror or error}") from None
