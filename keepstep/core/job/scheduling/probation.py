"""Restrict a slot or a node for a while, after a symptom that may pass. Only proof of a fault excludes a machine.

An idle GPU is neither slow nor hot, so only its next use shows whether a symptom has passed. Each probation of a
place therefore lasts longer than the one before, and a rank returns to a bad GPU only a few times.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from keepstep.core.state.job_state import JobState
from keepstep.core.state.scheduling.probation import Probation, Restriction, SlotOrNode

GROWTH = 4
MAX_PERIOD_S = 7 * 86_400.0
MEMORY_S = 86_400.0  # after this time without a probation, the next one counts as the first


def recent_probation(state: JobState, place: SlotOrNode, now_s: float) -> Probation | None:
    """Return the place's probation, if it has one or has had one recently."""
    latest = state.spare_pool.probations.latest.get(place)
    return latest if latest is not None and now_s < latest.until_s + MEMORY_S else None


def begin_probation(
    state: JobState, place: SlotOrNode, restriction: Restriction, first_period_s: float, now_s: float
) -> None:
    """Begin a probation, or prolong one that restricts as much. For `DRAINED`, the caller has drained the node."""
    probations = state.spare_pool.probations
    current = probations.current.get(place)
    if current is not None and restriction in (current.restriction, Restriction.AVOIDED):
        probations.prolong(place, now_s)
        return
    if place in state.members.quarantined:
        return  # for a proven fault, so the end of a probation must not release the slot
    period_s = first_period_s
    if (recent := recent_probation(state, place, now_s)) is not None:
        period_s = max(period_s, min(GROWTH * recent.period_s, MAX_PERIOD_S))
    node, slot = place
    note = {"node": node, "slot": slot, "restriction": restriction.value, "period_s": period_s, "at_s": now_s}
    state.persist("note", {"about": "probation", **note})
    apply_probation(state, note)
    where = f"node {node}" if slot is None else f"slot {slot} of {node}"
    state.log(f"{where} is {restriction.value} until it has shown no symptom for {period_s:.0f} s")


def apply_probation(state: JobState, note: Mapping[str, Any], clock_shift_s: float = 0.0) -> None:
    """Put a probation into effect from its ledger entry, which an earlier controller may have written."""
    place = (note["node"], note["slot"])
    restriction = Restriction(note["restriction"])
    until_s = note["at_s"] + clock_shift_s + note["period_s"]
    probation = Probation(restriction=restriction, period_s=note["period_s"], until_s=until_s)
    state.spare_pool.probations.begin(place, probation)
    if restriction is not Restriction.DRAINED:
        state.node_groups.avoid_for_symptom(place)
    if restriction is Restriction.QUARANTINED:
        state.members.quarantine([place])


def clear_probation(state: JobState, place: SlotOrNode) -> None:
    """Forget a probation, if there is one, and release its slot. A drain is left to the caller."""
    probation = state.spare_pool.probations.end(place)
    if probation is None:
        return
    node, slot = place
    if slot is None:
        state.policy.forget_passing_symptoms(node)
        return
    state.node_groups.symptom_passed((node, slot))
    if probation.restriction is Restriction.QUARANTINED:
        state.lift_policy_quarantine([(node, slot)])
