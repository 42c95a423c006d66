"""Reuse slots that the policy has quarantined when no others are left: a degraded machine is better than
none.

Slots that failed their self-tests, and nodes that a user drained, are never reused. Neither is any slot if a
scheduler replaces nodes.
"""

from __future__ import annotations

from keepstep.core.job.failures.policy_actions import lift_quarantine
from keepstep.core.job.scheduling.migration import clear_drain
from keepstep.core.state.job_state import JobState


def reuse_quarantined_slots(state: JobState, missing: int, subject: str) -> None:
    """Lift enough quarantines to start `missing` workers, counting slots that are free or about to be."""
    restricted = set(state.policy_quarantined)
    for node in filter(state.spare_pool.probations.is_drained, state.moves.by_policy):
        places = ((node, slot) for slot in range(state.members.slots.get(node, 0)))
        restricted.update(place for place in places if place not in state.members.quarantined)
    if not restricted or state.config.nodes_are_replaced:
        return
    avoided = state.moves.draining.keys() | state.node_health.suspected
    ending = [worker for worker in state.members.inactive() if worker.alive]
    soon = sum(
        (worker.node, worker.slot) not in state.members.quarantined and worker.node not in avoided
        for worker in ending
    )
    needed = missing - len(state.free_slots()) - soon
    if needed <= 0:
        return
    taken = {(worker.node, worker.slot) for worker in state.members.alive()}
    quarantined = [
        place
        for place in sorted(restricted)
        if place not in taken
        and place[0] not in state.node_health.suspected
        and place[0] in state.members.slots
    ]
    single = [place for place in quarantined if place[0] not in avoided][:needed]
    if single:
        lift_quarantine(state, single)
        state.persist("note", {"about": "last_resort", "slots": [list(place) for place in single]})
        where = ", ".join(f"slot {slot} of {node}" for node, slot in single)
        state.log(
            f"reusing {where} despite the policy's quarantine: no other slot is available {subject}",
            "warning",
        )
    # A node that the policy drained is restored as a whole.
    needed -= len(single)
    for node in sorted({node for node, _ in quarantined} & state.moves.by_policy):
        if needed <= 0:
            return
        needed -= sum(place[0] == node for place in quarantined)
        clear_drain(state, node)
        state.persist("note", {"about": "undrain", "node": node})
        state.log(
            f"reusing node {node} although the policy drained it: no other slot is available {subject}",
            "warning",
        )
