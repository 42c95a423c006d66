"""The interface of a health source, and helpers shared by the sources."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Protocol

from keepstep.core.devices import GpuIdentity, slot_of
from keepstep.core.events import OTHERS, SignalSeen
from keepstep.core.policy.health_report import truncate_detail
from keepstep.escaping import for_terminal


class NotHereError(Exception):
    """A source's requirement is not met on this machine. The message names the requirement, such as "an
    NVIDIA GPU".
    """


@dataclass(slots=True)
class Place:
    """The monitored node. `visible` names the GPU of each slot, and is None if slot n has GPU n.

    It is the launcher's CUDA_VISIBLE_DEVICES at first, and changes if the script turns out to use other GPUs.
    """

    node: str
    slots: int = 1
    visible: tuple[str, ...] | None = None

    def about(self, card: GpuIdentity | None, signal: SignalSeen) -> SignalSeen:
        """Return the signal with the GPU's slot filled in. Signals about a GPU that no slot uses are
        downgraded to info.
        """
        slot, whose = slot_of(card, self.slots, self.visible)
        severity = "info" if whose == OTHERS else signal.severity
        return replace(signal, slot=slot, whose=whose, severity=severity)


@dataclass(slots=True)
class Rises:
    """Tracks how much counters increase between readings. A counter that was reset counts from zero."""

    last: dict[Hashable, float] = field(default_factory=dict)

    def rose(self, counter: Hashable, value: float) -> float:
        """Return the increase since the previous reading, or 0 for the first reading."""
        before = self.last.get(counter, value)
        self.last[counter] = value
        return value - before if value >= before else value


class Source(Protocol):
    """A source of health signals. Its methods are called from one thread; they may be slow but must not block
    forever.

    Attributes:
        needs: The source's requirements, in one line for the documentation.
        kinds: A short description of each signal kind that it sends. "*" stands for user-defined kinds.
        interval_s: The time between polls.
    """

    name: str
    needs: str
    kinds: Mapping[str, str]
    interval_s: float

    def start(self) -> None:
        """Check the requirements and acquire resources. Raises NotHereError if the source cannot run here."""

    def poll(self, now_s: float) -> Iterable[SignalSeen]:
        """Return the current signals. `now_s` is a monotonic time."""

    def close(self) -> None:
        """Release resources. Also called after a failed `start`."""


def one_line(text: str) -> str:
    """Return text as a signal's detail: one printable line of limited length."""
    return truncate_detail(for_terminal(" ".join(text.split())))


def judged(value: float, warn: float, critical: float | None = None) -> str:
    """Return the severity of a value given its thresholds."""
    if critical is not None and value >= critical:
        return "critical"
    return "warn" if value >= warn else "info"
