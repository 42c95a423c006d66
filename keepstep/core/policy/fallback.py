"""Where nothing else is left, slots that the policy keeps out are used after all: a sick machine is better than none.

Those that a check of the slot's own, or people, keep out stay out.
"""

from __future__ import annotations

from keepstep.core.policy.actions import give_back
from keepstep.core.scheduling.migration import forget_drain
from keepstep.core.state.job_state import JobState


def use_barred_slots(state: JobState, missing: int, whom: str) -> None:
    """Give back as many slots as `missing` workers need beyond those that are free, or about to be."""
    if not state.policy_barred:
        return
    avoided = state.moves.draining.keys() | state.suspected
    ending = [worker for worker in state.members.useless() if worker.alive]
    soon = sum(
        (worker.node, worker.slot) not in state.members.quarantined and worker.node not in avoided
        for worker in ending
    )
    needed = missing - len(state.free_slots()) - soon
    if needed <= 0:
        return
    taken = {(worker.node, worker.slot) for worker in state.members.alive()}
    barred = [
        place
        for place in sorted(state.policy_barred)
        if place not in taken and place[0] not in state.suspected and place[0] in state.members.slots
    ]
    single = [place for place in barred if place[0] not in avoided][:needed]
    if single:
        give_back(state, single)
        state.persist("note", {"about": "last_resort", "slots": [list(place) for place in single]})
        where = ", ".join(f"slot {slot} of {node}" for node, slot in single)
        state.say(
            f"{where}: used again although the policy keeps it out, for nothing else is left {whom}",
            "warning",
        )
    # A node that the policy has drained comes back as a whole.
    needed -= len(single)
    for node in sorted({node for node, _ in barred} & state.moves.by_policy):
        if needed <= 0:
            return
        needed -= sum(place[0] == node for place in barred)
        forget_drain(state, node)
        state.persist("note", {"about": "undrain", "node": node})
        state.say(
            f"node {node}: used again although the policy drained it, for nothing else is left {whom}",
            "warning",
        )
