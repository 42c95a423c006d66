"""Order and time limits of the comparison's runs, so that a hanging system cannot starve the others.

This module uses no clock or processes. Limits scale with the duration of the plain run, since machines
differ.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

UNKNOWN_PLAIN_S = 60.0  # assumed until the plain run is measured


@dataclass(frozen=True, slots=True)
class Turn:
    """One scheduled run. `ahead` counts it and all later runs. `repeat` marks a retry."""

    name: str
    limit_s: float
    number: int
    ahead: int
    repeat: bool


class Schedule:
    """Runs `names` in order within `total_s`, then retries failed ones once if time remains."""

    def __init__(self, names: Sequence[str], total_s: float) -> None:
        self._ahead = [(name, False) for name in names]
        self._total_s = total_s
        self._begun = 0

    def next(self, spent_s: float, plain_s: float = 0.0) -> Turn | None:
        """Return the next run, or None if all are done or time is too short (see `left_out`).

        `plain_s` is the duration of the plain run.
        """
        left_s = self._total_s - spent_s
        enough_s = usual_s(plain_s)
        if not self._ahead or left_s < enough_s:
            return None
        name, repeat = self._ahead.pop(0)
        self._begun += 1
        own_s = left_s - len(self._ahead) * enough_s
        limit_s = min(longest_s(plain_s), max(enough_s, own_s))
        return Turn(name, limit_s, self._begun, len(self._ahead) + 1, repeat)

    def failed(self, turn: Turn) -> None:
        if not turn.repeat:
            self._ahead.append((turn.name, True))

    def left_out(self) -> list[str]:
        """Return the systems that never ran for lack of time. Skipped retries are not included."""
        return [name for name, repeat in self._ahead if not repeat]


def usual_s(plain_s: float) -> float:
    """Return the average duration of a run, including start-up."""
    return 1.7 * (plain_s or UNKNOWN_PLAIN_S) + 20


def longest_s(plain_s: float) -> float:
    """Return the limit after which a run counts as hung.

    It allows for checkpoint-restart, which repeats most steps and waits 30 s for a stopped process.
    """
    return 4 * (plain_s or UNKNOWN_PLAIN_S) + 60
