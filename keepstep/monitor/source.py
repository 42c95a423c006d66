"""What every health source is: a name, what it needs, and three calls; and what the sources share."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Protocol

from keepstep.core.devices import Card, slot_of
from keepstep.core.events import OTHERS, SignalSeen


class NotHereError(Exception):
    """A source lacks what it needs on this machine; the text is one line for people."""


@dataclass(frozen=True, slots=True)
class Place:
    """The node that is watched. `visible`: what its workers' CUDA_VISIBLE_DEVICES names; None: every GPU."""

    node: str
    slots: int = 1
    visible: tuple[str, ...] | None = None

    def about(self, card: Card | None, signal: SignalSeen) -> SignalSeen:
        """The signal with the slot of the GPU that it is about. One that no slot uses is nothing to be loud about."""
        slot, whose = slot_of(card, self.slots, self.visible)
        severity = "info" if whose == OTHERS else signal.severity
        return replace(signal, slot=slot, whose=whose, severity=severity)


@dataclass(slots=True)
class Rises:
    """What was counted at the reading before; a counter that was reset begins anew."""

    last: dict[Hashable, float] = field(default_factory=dict)

    def rose(self, counter: Hashable, value: float) -> float:
        """By how much; 0 at the first reading."""
        before = self.last.get(counter, value)
        self.last[counter] = value
        return value - before if value >= before else value


class Source(Protocol):
    """One system's view. All three calls come from the same thread; any may take long, none may be endless.

    `needs`: one line for the docs. `kinds`: of signals that it sends, each in a few words; "*": any that
    somebody thinks of. `interval_s`: between two polls.
    """

    name: str
    needs: str
    kinds: Mapping[str, str]
    interval_s: float

    def start(self) -> None:
        """Look whether it can work here. Raises NotHereError."""

    def poll(self, now_s: float) -> Iterable[SignalSeen]:
        """What is to be told now; `now_s` is monotonic."""

    def close(self) -> None:
        """Give back what was opened; after a failed start, too."""


def judged(value: float, warn: float, critical: float | None = None) -> str:
    """The severity of a value by its limits."""
    if critical is not None and value >= critical:
        return "critical"
    return "warn" if value >= warn else "info"
