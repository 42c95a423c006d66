"""Choose the world size of a job with `--nnodes MIN:MAX`, and record what a change of size has cost."""

from __future__ import annotations

from keepstep.core.events import PriorUpdatesCounted
from keepstep.core.state.incident import RESIZE
from keepstep.core.state.job_state import JobState
from keepstep.core.text import counted
from keepstep.core.types import Generation


def _usable_slots(state: JobState) -> list[int]:
    """Return for each usable node how many of its slots could run a rank after a restart."""
    slots = state.members.slots.copy()
    for node in (*state.node_health.suspected, *state.moves.draining):
        slots.pop(node, None)
    for node, slot in state.members.quarantined:
        if node in slots and slot < state.members.slots[node]:
            slots[node] -= 1
    return list(slots.values())


def lacks_slots(state: JobState) -> bool:
    """Return whether the usable nodes have no room for all ranks."""
    return sum(_usable_slots(state)) < state.config.world_size


def usable_nodes(state: JobState) -> int:
    """Count the nodes with room for a whole node's ranks."""
    return sum(map(state.config.ranks_per_node.__le__, _usable_slots(state)))


def largest_size(state: JobState) -> int:
    """Return the largest size in the range that fits on the usable nodes and has not failed, or 0."""
    config = state.config
    most = min(config.nodes, usable_nodes(state))
    sizes = (count * config.ranks_per_node for count in range(most, config.min_nodes - 1, -1))
    return next((size for size in sizes if size not in state.resize.failed_sizes), 0)


def smaller_size(state: JobState) -> int:
    """Return the size to shrink to, or 0 if the job has room for its ranks or may not shrink."""
    if not state.config.min_nodes or state.node_health.absent or not lacks_slots(state):
        return 0
    return largest_size(state)


def has_waited_for_nodes(state: JobState, size: int, now_s: float) -> bool:
    """Return whether it is time to make do with `size` ranks. The wait starts over after a call with 0."""
    resize = state.resize
    if not size:
        resize.short_since_s = None
        return False
    if resize.short_since_s is None:
        resize.short_since_s = now_s
        state.log(
            f"the job will run on {describe_size(state, size)} unless more join within {_wait_s(state):g} s "
            "(--timeouts resize=DURATION)",
            "warning",
        )
    gives_up_s = None if state.waiting is None else state.waiting.until_s
    return now_s >= resize.short_since_s + _wait_s(state) or (gives_up_s is not None and now_s >= gives_up_s)


def shortage_deadline_s(state: JobState) -> float | None:
    """Return when `has_waited_for_nodes` becomes true."""
    since_s = state.resize.short_since_s
    return None if since_s is None else since_s + _wait_s(state)


def _wait_s(state: JobState) -> float:
    return min(state.config.resize_wait_s, state.config.spare_timeout_s)


def describe_size(state: JobState, size: int) -> str:
    """Format a world size: "3 nodes (24 ranks)"."""
    return f"{counted(size // state.config.ranks_per_node, 'node')} ({counted(size, 'rank')})"


def record_resize(state: JobState, generation: Generation) -> None:
    """Give the open incident the outcome of its resize. Call it before the fresh `generation` is added."""
    incident, resize = state.incident, state.resize
    prior_updates, resize.prior_updates = resize.prior_updates, None
    if incident is None or RESIZE not in incident.evidence:
        return
    facts, size = {"prior_updates": prior_updates, **incident.evidence[RESIZE]}, len(generation.ranks)
    if not generation.checkpoint:  # the workers have reported their last steps when they exited
        incident.steps_lost = facts["step"] = max(facts["step"], state.committed_steps())
    incident.evidence[RESIZE] = {**facts, "to": size}
    if size == facts["from"]:
        incident.resolution, incident.inexact_reason = "rollback", ""
    else:
        incident.resolution = "degraded" if size < facts["from"] else "grown"
        incident.bit_exact, incident.inexact_reason = False, not_bit_identical(facts["from"], size)


def not_bit_identical(old_size: int, new_size: int) -> str:
    """Describe what a change of size does to the results."""
    return (
        f"the world size changed from {old_size} to {new_size}, so later steps are not bit-identical to a "
        "run without that change"
    )


def prior_updates_counted(state: JobState, event: PriorUpdatesCounted) -> None:
    """Subtract the steps that an unmodified script's own checkpoint has kept from those that a resize has lost."""
    if not state.config.min_nodes or not state.is_member(event.worker):
        return
    if event.updates != state.resize.prior_updates:
        state.resize.prior_updates = event.updates
        state.persist("note", {"about": "prior_updates", "updates": event.updates})
    incident = state.incident
    facts = {} if incident is None else incident.evidence.get(RESIZE, {})
    if incident is not None and facts.get("prior_updates") is not None and not state.start_step:
        incident.steps_lost = max(0, facts["prior_updates"] + facts["step"] - event.updates)
