"""Console output for `keepstep run`, written by a thread so that a blocked pipe never stalls the job.

On a terminal, a live status table stays below the output.
"""

from __future__ import annotations

import errno
import logging
import math
import os
import queue
import select
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, TextIO, cast

from keepstep.escaping import for_log, for_terminal
from keepstep.launcher.tracebacks import OutputLine, TracebackFilter

if TYPE_CHECKING:
    from rich.console import RenderableType

MAX_QUEUED_LINES = 20_000
REFRESH_S = 0.25
PLAIN_PROGRESS_S = 10.0
CLOSE_TIMEOUT_S = 2.0
_STYLES = {"warning": "yellow", "error": "bold red", "info": "cyan"}


class _Descriptor:
    """An unbuffered, lock-free text stream, so that a thread blocked in it cannot delay interpreter exit."""

    encoding = "utf-8"

    def __init__(self, stream: TextIO) -> None:
        stream.flush()
        self._fd = stream.fileno()
        self.encoding = stream.encoding or "utf-8"
        self._lost_bytes = 0

    def write(self, text: str) -> int:
        """Drop what a file's storage does not take, and say so later. Raises OSError if the reader is gone."""
        data = text.encode(self.encoding, "backslashreplace")
        try:
            if self._lost_bytes:
                self._write_all(
                    b"\nkeepstep: warning: %d bytes could not be written here\n" % self._lost_bytes
                )
                self._lost_bytes = 0
            self._write_all(data)
        except OSError as error:
            if error.errno in (errno.EPIPE, errno.EBADF):
                raise
            self._lost_bytes += len(data)
        return len(text)

    def _write_all(self, content: bytes) -> None:
        data = memoryview(content)
        while data:
            try:
                data = data[os.write(self._fd, data) :]
            except BlockingIOError:  # another process set O_NONBLOCK on the shared file description
                select.select([], [self._fd], [])

    def flush(self) -> None:
        pass

    def isatty(self) -> bool:
        return os.isatty(self._fd)

    def fileno(self) -> int:
        return self._fd


class _TerminalHandler(logging.Handler):
    """Sends log records to the terminal's queue. The default handler could block on a full pipe."""

    def __init__(self, put: Callable[[logging.LogRecord], None]) -> None:
        super().__init__(logging.WARNING)
        self._put = put

    def emit(self, record: logging.LogRecord) -> None:
        self._put(record)  # formatting a traceback reads source files, so the writer thread does that


def _message_lines(text: str, level: str) -> list[OutputLine]:
    mark = "" if level == "info" else f"{level}: "
    return [
        OutputLine(text=f"keepstep: {mark}{line}", error=level == "error", style=_STYLES.get(level, ""))
        for line in for_log(text)
    ]


class Terminal:
    """Prints lines from any thread without blocking, including warnings from Keepstep's loggers."""

    def __init__(
        self,
        *,
        out: TextIO | None = None,
        err: TextIO | None = None,
        draw: Callable[[], RenderableType] | None = None,
        progress: Callable[[], str] | None = None,
    ) -> None:
        """On a terminal, `draw` builds the live table. Otherwise `progress` returns a status line."""
        self._out = _Descriptor(out or sys.stdout)
        self._err = _Descriptor(err or sys.stderr)
        self._draw = draw if self._out.isatty() else None
        self._progress = progress if self._draw is None else None
        self._lines: queue.Queue[OutputLine | logging.LogRecord | None] = queue.Queue(MAX_QUEUED_LINES)
        self._dropped = 0
        self._is_closed = False  # the writer thread has taken the last item
        self._last_progress = ""
        self._thread = threading.Thread(target=self._work, name="keepstep-console", daemon=True)
        self._thread.start()
        self._handler = _TerminalHandler(self._put)
        # On the root logger, or libraries such as asyncio would write to stderr themselves.
        logging.getLogger().addHandler(self._handler)

    @property
    def refresh_s(self) -> float:
        """The interval at which the caller should refresh the status that is displayed."""
        return REFRESH_S if self._draw is not None else PLAIN_PROGRESS_S / 10

    def log_line(self, text: str, level: str = "info") -> None:
        """Print a Keepstep message, escaped and with the "keepstep:" prefix. Errors go to stderr."""
        if level == "debug":
            return
        for line in _message_lines(text, level):
            self._put(line)

    def line(self, text: str, *, error: bool = False) -> None:
        """Print a line of worker output. It is unchanged, unless it repeats a traceback."""
        self._put(OutputLine(text=text, error=error))

    def close(self) -> None:
        """Flush the queued lines, with a timeout, and remove the live table."""
        logging.getLogger().removeHandler(self._handler)
        try:
            self._lines.put(None, timeout=CLOSE_TIMEOUT_S)
        except queue.Full:
            return  # the output is blocked; the daemon thread exits with the process
        self._thread.join(CLOSE_TIMEOUT_S)

    def _put(self, item: OutputLine | logging.LogRecord) -> None:
        try:
            self._lines.put_nowait(item)
        except queue.Full:
            self._dropped += 1

    # ---- writer thread ----------------------------------------------------------------------------

    def _work(self) -> None:
        try:
            if self._draw is not None:
                self._work_live(self._draw)
            else:
                self._work_plain()
        except (BrokenPipeError, ValueError, OSError):
            self._discard()  # the reader has exited (`| head`); the job continues without output

    def _discard(self) -> None:
        while not self._is_closed and self._lines.get() is not None:
            pass

    def _batches(self, *, has_one_file: bool) -> Iterator[list[OutputLine]]:
        """Yield the lines to print until `close`, and an empty list at least every `REFRESH_S` while idle."""
        tracebacks = TracebackFilter(has_one_file=has_one_file)
        while True:
            try:
                line = self._lines.get(timeout=REFRESH_S)
            except queue.Empty:
                yield tracebacks.overdue(time.monotonic())
                continue
            if line is None:
                self._is_closed = True
                yield tracebacks.overdue(math.inf)
                return
            now_s = time.monotonic()
            ready = [shown for part in self._lines_of(line) for shown in tracebacks.feed(part, now_s)]
            yield [*ready, *tracebacks.overdue(now_s)]

    def _lines_of(self, item: OutputLine | logging.LogRecord) -> list[OutputLine]:
        if isinstance(item, OutputLine):
            return [item]
        try:
            text = self._handler.format(item)
        except Exception:  # its arguments do not fit its text
            text = str(item.msg)
        return _message_lines(text, "error" if item.levelno >= logging.ERROR else "warning")

    def _work_plain(self) -> None:
        progress_due_s = time.monotonic() + PLAIN_PROGRESS_S
        for lines in self._batches(has_one_file=os.path.sameopenfile(self._out.fileno(), self._err.fileno())):
            for line in lines:
                self._write(line.text, line.error)
            self._report_dropped()
            if time.monotonic() >= progress_due_s and self._lines.empty() and not self._is_closed:
                progress_due_s = time.monotonic() + PLAIN_PROGRESS_S
                self._show_progress()

    def _show_progress(self) -> None:
        text = self._progress() if self._progress is not None else ""
        if text and text != self._last_progress:
            self._last_progress = text
            self._write(f"keepstep: {for_terminal(text)}", False)

    def _write(self, text: str, error: bool) -> None:
        # One write per line, so that stdout and stderr do not interleave within a line.
        (self._err if error else self._out).write(text + "\n")

    def _report_dropped(self) -> None:
        if self._dropped and self._lines.qsize() < MAX_QUEUED_LINES // 2:
            dropped, self._dropped = self._dropped, 0
            self._write(
                f"keepstep: warning: {dropped} lines of output were not shown (see the log files)", False
            )

    def _work_live(self, draw: Callable[[], Any]) -> None:
        from rich.live import Live

        from keepstep.client.views.console import Console, script_output

        console = Console(file=cast(TextIO, self._out), soft_wrap=True)
        with Live(console=console, auto_refresh=False, transient=True) as live:
            drawn_s = 0.0
            for lines in self._batches(has_one_file=True):
                for line in lines:
                    console.print(script_output(line.text, style=line.style), soft_wrap=True)
                if time.monotonic() - drawn_s >= REFRESH_S:
                    live.update(draw(), refresh=True)
                    drawn_s = time.monotonic()
