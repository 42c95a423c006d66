"""The rich classes that Keepstep prints with. They show every string as typed.

A string is never markup or an emoji code, and its control characters, including line breaks, are made
visible. Use `Text(string, style)` for colour, and one `print` for each line.

Importing rich is slow, so commands import this module inside their functions.
"""

from __future__ import annotations

from typing import Any, cast

import rich.console
import rich.style
import rich.table
import rich.text

from keepstep.escaping import for_terminal


class Text(rich.text.Text):
    """One line of styled text."""

    def __init__(self, text: str = "", style: str | rich.style.Style = "", **options: Any) -> None:
        super().__init__(for_terminal(text), style, **options)

    @classmethod
    def assemble(cls, *parts: Any, **options: Any) -> Text:
        return cast(Text, super().assemble(*parts, **options))

    def append(
        self, text: rich.text.Text | str, style: str | rich.style.Style | None = None
    ) -> rich.text.Text:
        return super().append(for_terminal(text) if isinstance(text, str) else text, style)


class Console(rich.console.Console):
    """A console that escapes the strings that it prints, also those in tables."""

    def render_str(self, text: str, **options: Any) -> rich.text.Text:
        # Rich converts every string here, both to measure and to draw it.
        literal = {**options, "markup": False, "emoji": False, "highlight": False}
        return super().render_str(for_terminal(text), **literal)


class Table(rich.table.Table):
    """A table that wraps a word that is too long for its column, instead of cutting it off."""

    def add_column(self, *labels: Any, **options: Any) -> None:
        super().add_column(*labels, **{"overflow": "fold", **options})


def script_output(line: str, style: str = "") -> rich.text.Text:
    """Return a line that the training script printed, with the colours that it chose."""
    return rich.text.Text.from_ansi(line, style=style, end="")
