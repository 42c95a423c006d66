"""State that health sources keep between polls: counters with several parts, and devices that disappear."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field

MAX_PARTS = 1024  # per counter


@dataclass(slots=True)
class SummedCounter:
    """A counter made of parts, such as a GPU's links, any of which can be absent from a reading.

    Each part is compared with its own last value, so one that disappears or returns is no increase.

    Attributes:
        lifetime: The device never resets the counter, so a lower value is a bad reading rather than a reset.
    """

    lifetime: bool = False
    _last: dict[Hashable, float] = field(default_factory=dict)

    @property
    def total(self) -> float:
        """The sum of every part's last value."""
        return sum(self._last.values())

    def update(self, parts: Mapping[Hashable, float]) -> float:
        """Record a reading and return the increase. A part's first value is its baseline."""
        increase = 0.0
        for part, value in parts.items():
            before = self._last.pop(part, value)
            if self.lifetime:
                value = max(value, before)
            increase += value - before if value >= before else value
            self._last[part] = value
        while len(self._last) > max(MAX_PARTS, len(parts)):
            del self._last[next(iter(self._last))]
        return increase


@dataclass(slots=True)
class Absences:
    """Counts the consecutive polls in which a device that once had readings has had none."""

    _polls: dict[Hashable, int] = field(default_factory=dict)
    _reported: set[Hashable] = field(default_factory=set)

    def severity(self, device: Hashable, *, present: bool, patience: int) -> str | None:
        """Return "warn" from the `patience`-th absence on, "info" once when the device is back, or else None."""
        if present:
            self._polls[device] = 0
            if device in self._reported:
                self._reported.remove(device)
                return "info"
        elif device in self._polls:
            self._polls[device] += 1
            if self._polls[device] >= patience:
                self._reported.add(device)
                return "warn"
        return None
