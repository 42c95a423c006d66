"""Gives a replacement the formatted times after which the lost rank has named files.

With its own, it would make a second checkpoint directory, while the other ranks may already use the first.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from types import FrameType

_MIN_DIGITS = 4  # a shorter text occurs in paths by chance
_KEPT_PER_LINE = 8  # a line may format the date and the time separately


class Timestamps:
    """The results of `time.strftime` in one segment. `datetime` formats through that function too.

    A call is identified by its line, and by how often that line has run in the segment.

    Attributes:
        inherited: The results that this rank's earlier workers have used in paths, by call.
    """

    def __init__(self) -> None:
        self.inherited: dict[str, str] = {}
        self._calls_by_line: Counter[str] = Counter()
        # Pairs of a call and its result.
        self._latest_by_line: dict[str, deque[tuple[str, str]]] = defaultdict(
            lambda: deque(maxlen=_KEPT_PER_LINE)
        )

    def result(self, caller: FrameType, text: str) -> str:
        """Return what a call from `caller` gives the script, where this process's clock gives `text`."""
        line = f"{caller.f_globals.get('__name__')}:{caller.f_lineno}"
        self._calls_by_line[line] += 1
        call = f"{line}:{self._calls_by_line[line]}"
        text = self.inherited.get(call, text)
        self._latest_by_line[line].append((call, text))
        return text

    def within(self, path: str) -> dict[str, str]:
        """Return the latest results that occur in `path`, by call."""
        return {
            call: text
            for results in self._latest_by_line.values()
            for call, text in results
            if text in path and sum(map(str.isdigit, text)) >= _MIN_DIGITS
        }
