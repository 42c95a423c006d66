"""The progress bar of commands that can take long."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Protocol

from keepstep.escaping import for_terminal

if TYPE_CHECKING:
    from rich.progress import Progress

SILENT_S = 1.0
REDRAW_S = 0.1
PLAIN_INTERVAL_S = 5.0


class Advance(Protocol):
    def __call__(self, n: int = 1, /) -> None:
        """Count `n` more units of work as done."""


@contextmanager
def progress_bar(
    description: str, total: int | None, *, clock: Callable[[], float] = time.monotonic
) -> Iterator[Advance]:
    """Show progress on stderr, and yield the function that advances it. Short work shows nothing.

    A terminal gets a bar, which is removed at the end. A file or pipe gets a line every few seconds.

    Args:
        total: The units of work, or None if their number is unknown.
    """
    display = _Display(for_terminal(description), total, clock)
    try:
        yield display.advance
    finally:
        display.close()


class _Display:
    """Draws from `advance` rather than from a thread, so the caller may fork."""

    def __init__(self, description: str, total: int | None, clock: Callable[[], float]) -> None:
        self._description = description
        self._total = total
        self._clock = clock
        self._done = 0
        self._on_terminal = sys.stderr.isatty()
        self._due_s = clock() + (SILENT_S if self._on_terminal else PLAIN_INTERVAL_S)
        self._bar: Progress | None = None

    def advance(self, n: int = 1, /) -> None:
        self._done += n
        now_s = self._clock()
        if now_s < self._due_s:
            return
        if self._on_terminal:
            self._due_s = now_s + REDRAW_S
            self._draw()
        else:
            self._due_s = now_s + PLAIN_INTERVAL_S
            share = f" of {self._total:,} ({self._done / self._total:.0%})" if self._total else ""
            sys.stderr.write(f"{self._description}: {self._done:,}{share}\n")

    def close(self) -> None:
        if self._bar is not None:
            self._bar.stop()

    def _draw(self) -> None:
        if self._bar is None:
            self._bar = self._start()
        self._bar.update(self._bar.task_ids[0], completed=self._done, refresh=True)

    def _start(self) -> Progress:
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

        from keepstep.client.views.console import Console

        bar = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            MofNCompleteColumn(),
            TimeRemainingColumn(),
            console=Console(stderr=True),
            auto_refresh=False,
            transient=True,
            redirect_stdout=False,  # it would move the command's result to stderr
        )
        bar.add_task(self._description, total=self._total, completed=self._done)
        bar.start()
        return bar
