"""State of the slots and nodes that are restricted for a while. The rules are in `job.scheduling.probation`."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, field

SlotOrNode = tuple[str, int | None]  # without a slot, the whole node


class Restriction(enum.StrEnum):
    """What a probation does to its place. Ledgers store the values."""

    AVOIDED = "avoided"  # the slot keeps its spare, which is used last
    QUARANTINED = "quarantined"  # no worker starts on the slot
    DRAINED = "drained"  # the node is drained


@dataclass(slots=True, kw_only=True)
class Probation:
    """A restriction that ends at `until_s`, which is `period_s` after the last symptom."""

    restriction: Restriction
    period_s: float
    until_s: float


@dataclass(slots=True)
class Probations:
    """The probations of a job.

    Attributes:
        latest: The last probation of each place, even if it has ended.
        check_s: No probation ends earlier. This saves a search after every event.
    """

    current: dict[SlotOrNode, Probation] = field(default_factory=dict)
    latest: dict[SlotOrNode, Probation] = field(default_factory=dict)
    check_s: float = math.inf

    def begin(self, place: SlotOrNode, probation: Probation) -> None:
        self.current[place] = probation
        self.latest[place] = probation
        self.check_s = min(self.check_s, probation.until_s)

    def prolong(self, place: SlotOrNode, now_s: float) -> None:
        if (probation := self.current.get(place)) is not None:
            probation.until_s = now_s + probation.period_s

    def end(self, place: SlotOrNode) -> Probation | None:
        return self.current.pop(place, None)

    def is_drained(self, node: str) -> bool:
        """Return whether the node is drained only for a symptom."""
        return (node, None) in self.current

    def take_due(self, now_s: float) -> list[SlotOrNode]:
        """Return the places whose time is over. The caller must end their probations."""
        if now_s < self.check_s:
            return []
        ends_s = [probation.until_s for probation in self.current.values()]
        self.check_s = min((end_s for end_s in ends_s if end_s > now_s), default=math.inf)
        return [place for place, probation in self.current.items() if probation.until_s <= now_s]
