"""The definition of overhead, and Keepstep's own time in a run of steps as ranks, nodes and the controller add it up."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from keepstep.core.message import message

# Sections that overlap can add up to the whole step, which leaves no time to compare them with.
OVERHEAD_CEILING = 100.0
# Workers sum their waits for a mirror over windows that have both. In six steps, a mirror renews each of its bases.
MIRROR_WINDOW_STEPS = 6
MIRROR_WINDOW_S = 5.0
# What users are told after the first sentence of a stored advice, by the start of its cause. The stored remedies
# include changes to the training itself, such as larger batches, which a few percent of time do not justify.
_SHOWN_REMEDIES = {
    "snapshots,": "No action is needed: that time is fixed, so longer steps are slowed less",
    "snapshots of": "To lower it, register less per-rank state",
    "collectives": "No action is needed: that time grows with their number",
    "mirrors": "Use --redundancy local if they cross the network, or rely on checkpoints with --redundancy off",
}


def overhead_of(*, added_s: float, total_s: float) -> float:
    """Return the time that Keepstep has added, as a fraction of the time without it.

    A step of 4.2 s instead of 1 s gives 3.2, which is shown as 320%. `total_s` includes `added_s`.
    The result is at most `OVERHEAD_CEILING`.
    """
    if added_s <= 0:
        return 0.0
    plain_s = total_s - added_s
    return added_s / plain_s if added_s < OVERHEAD_CEILING * plain_s else OVERHEAD_CEILING


def format_overhead(overhead: float) -> str:
    """Format a result of `overhead_of`, such as 0.5% or 320%."""
    if overhead >= OVERHEAD_CEILING:
        return f"over {OVERHEAD_CEILING:,.0%}"
    return f"{overhead:.1%}" if overhead < 1 else f"{overhead:,.0%}"


def shown_advice(advice: str) -> str:
    """Reword the `advice` of a status or a ledger entry for display."""
    finding = advice.partition(". ")[0]
    for cause, remedy in _SHOWN_REMEDIES.items():
        if f"mostly for {cause}" in finding:
            return f"{finding}. {remedy}"
    return advice


def with_added_time(measured: Mapping[str, Any]) -> dict[str, Any]:
    """Return the status's `overhead` with `added` and `added_by_cause`, which follow `overhead_of`.

    Ledgers and controllers of earlier releases give only the shares of the slowed step.
    """
    added = overhead_of(added_s=measured["share"], total_s=1.0)
    shares = measured["by_cause"]
    scale = added / (sum(shares.values()) or 1.0)
    by_cause = {cause: share * scale for cause, share in shares.items()}
    return {**measured, "added": added, "added_by_cause": by_cause}


@message("OverheadTimed")
class OverheadTimed:
    """Keepstep's time, by cause, in `steps` steps that took `steps_s` in total."""

    steps: int = 0
    steps_s: float = 0.0
    snapshot_s: float = 0.0
    mirror_s: float = 0.0
    drill_s: float = 0.0
    collective_s: float = 0.0

    @staticmethod
    def of_concurrent(ranks: Collection[OverheadTimed]) -> OverheadTimed:
        """Combine ranks or nodes that ran the same steps: the costliest one, with the drills of all."""
        costliest = max(
            ranks,
            key=lambda timed: timed.snapshot_s + timed.mirror_s + timed.collective_s,
            default=OverheadTimed(),
        )
        return replace(costliest, drill_s=sum((timed.drill_s for timed in ranks), 0.0))

    @property
    def is_plausible(self) -> bool:
        """Whether it has steps and no negative time. A script can overwrite the counters that it comes from."""
        return self.steps > 0 and self.steps_s > 0 and min(self.by_cause_s.values()) >= 0

    @property
    def by_cause_s(self) -> dict[str, float]:
        """The times under their names in the status and the metrics."""
        return {
            "snapshot": self.snapshot_s,
            "mirror": self.mirror_s,
            "drill": self.drill_s,
            "collective": self.collective_s,
        }

    @property
    def share(self) -> float:
        """Keepstep's share of the slowed steps. Requires a step."""
        return min(1.0, sum(self.by_cause_s.values()) / self.steps_s)

    @property
    def overhead(self) -> float:
        return overhead_of(added_s=sum(self.by_cause_s.values()), total_s=self.steps_s)

    def __add__(self, other: OverheadTimed) -> OverheadTimed:
        return self._plus(other, sign=1)

    def __sub__(self, other: OverheadTimed) -> OverheadTimed:
        return self._plus(other, sign=-1)

    def _plus(self, other: OverheadTimed, *, sign: int) -> OverheadTimed:
        return OverheadTimed(
            steps=self.steps + sign * other.steps,
            steps_s=self.steps_s + sign * other.steps_s,
            snapshot_s=self.snapshot_s + sign * other.snapshot_s,
            mirror_s=self.mirror_s + sign * other.mirror_s,
            drill_s=self.drill_s + sign * other.drill_s,
            collective_s=self.collective_s + sign * other.collective_s,
        )
