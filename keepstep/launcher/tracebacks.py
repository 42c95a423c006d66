"""Shorten a traceback that the console has shown already.

One error reaches the console from each rank that raises it, from a replacement that retries the step, and from the
controller. None of them knows whether another is shown: it may be on another node, redirected, or caught by the
script. So the console compares the frames. The exception's own lines, which may differ by rank, are always printed.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field

HOLD_S = 1.0  # a worker's log is polled, so a traceback may arrive in two parts
REMEMBER_S = 900.0  # longer than the wait for a replacement; after that, "above" would be hard to find
MAX_REMEMBERED = 64
MAX_HELD_LINES = 2000
MAX_QUOTED_LINES = 200
LAUNCHER = "keepstep:"
REPEATED = "Same traceback as above"
_SOURCE = re.compile(rf"\[[^\]]*\]|{LAUNCHER}")
_HEADER = re.compile(r"(?:Original |Exception Group )?Traceback \(most recent call last\):$")


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputLine:
    """A line with its prefix. `error` selects stderr, and `style` is empty for a worker's output."""

    text: str
    error: bool = False
    style: str = ""


@dataclass(slots=True, kw_only=True)
class _HeldTraceback:
    """A header and the frames that have followed it so far, each of which starts with `margin`."""

    header: OutputLine
    margin: str
    until_s: float
    lines: list[OutputLine] = field(default_factory=list)


@dataclass(frozen=True, slots=True, kw_only=True)
class _ShownTraceback:
    source: str
    time_s: float


class TracebackFilter:
    """Holds back the frames of each traceback until they are complete, and replaces known ones by one line.

    Args:
        has_one_file: Whether stdout and stderr lead to the same place. Otherwise each gets a traceback once.
    """

    def __init__(self, *, has_one_file: bool) -> None:
        self._has_one_file = has_one_file
        self._held: dict[str, _HeldTraceback] = {}
        self._shown: dict[tuple[bool, tuple[str, ...]], _ShownTraceback] = {}

    def feed(self, line: OutputLine, now_s: float) -> list[OutputLine]:
        """Take the next line, and return those to print now. A script's stdout is never changed."""
        found = _SOURCE.match(line.text)
        if found is None or not (line.error or found[0] == LAUNCHER):
            return [line]
        source = found[0]
        ready = []
        if (held := self._held.get(source)) is not None:
            if line.text.startswith(f"{held.margin}  ") and len(held.lines) < MAX_HELD_LINES:
                held.lines.append(line)
                return []
            ready = self._release(source, now_s)
        if (header := _HEADER.search(line.text)) is None:
            return [*ready, line]
        # An exception group's header starts with a plus, and its frames with a bar.
        margin = re.sub(r"\+ $", "| ", line.text[: header.start()])
        self._held[source] = _HeldTraceback(header=line, margin=margin, until_s=now_s + HOLD_S)
        return ready

    def overdue(self, now_s: float) -> list[OutputLine]:
        """Return the tracebacks that no line has completed in time. Call this regularly."""
        sources = [source for source, held in self._held.items() if now_s >= held.until_s]
        return [line for source in sources for line in self._release(source, now_s)]

    def _release(self, source: str, now_s: float) -> list[OutputLine]:
        held = self._held.pop(source)
        texts = (line.text.removeprefix(held.margin).strip() for line in held.lines)
        frames = tuple(text for text in texts if text.startswith('File "'))
        key = (held.header.error or self._has_one_file, frames)
        earlier = self._shown.get(key)
        is_recent = earlier is not None and now_s - earlier.time_s < REMEMBER_S
        # A worker that repeats its own traceback has survived the error, and logs it on purpose.
        is_own = earlier is not None and source == earlier.source != LAUNCHER
        if frames and is_recent and not is_own:
            text = f"{held.margin}{REPEATED}, ending in {frames[-1]}"
            return [OutputLine(text=text, error=held.header.error, style=held.header.style)]
        self._shown.pop(key, None)
        self._shown[key] = _ShownTraceback(source=source, time_s=now_s)
        if len(self._shown) > MAX_REMEMBERED:
            del self._shown[next(iter(self._shown))]
        return [held.header, *held.lines]


def last_lines(lines: Sequence[str], count: int) -> Sequence[str]:
    """Return the end of a console. If that refers to an earlier traceback, start there, within `MAX_QUOTED_LINES`."""
    start = max(0, len(lines) - count)
    if any(REPEATED in line for line in lines[start:]):
        recent = range(max(0, len(lines) - MAX_QUOTED_LINES), len(lines))
        start = min(start, max((index for index in recent if _HEADER.search(lines[index])), default=start))
    return lines[start:]
