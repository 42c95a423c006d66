"""Apply the record of excluded machines, which outlives a run and which several jobs may share.

A node that joins on an excluded machine is drained. One that is already in use is left alone, because another
job's evidence must not disturb a healthy one. `JobState.exclude` adds this job's own findings to the record.
"""

from __future__ import annotations

from keepstep.core.events import DrainRequested, ExclusionsChanged
from keepstep.core.job.launch.sizes import lacks_slots
from keepstep.core.job.scheduling.migration import drain_requested, end_drain
from keepstep.core.state.job_state import JobState
from keepstep.core.state.scheduling.exclusions import EXCLUSION

# Ranks wait this long for a spare node or a replacement, before they start on an excluded machine.
LAST_RESORT_WAIT_S = 60.0


def avoid_if_excluded(state: JobState, node: str, now_s: float) -> None:
    """Drain a node that has just joined without workers, if its machine is excluded and has not been repaired."""
    exclusion = state.exclusions.by_machine.get(state.machine_of(node))
    if exclusion is None or exclusion.repaired or state.config.observe or node in state.moves.draining:
        return
    state.exclusions.avoided.add(node)
    reason = f"job {exclusion.job} has excluded it: {exclusion.reason}"
    drain_requested(state, DrainRequested(node=node, reason=reason, by=EXCLUSION), now_s)


def exclusions_changed(state: JobState, event: ExclusionsChanged, now_s: float) -> None:
    """Take over the record's new contents, and use the nodes again whose exclusion has ended."""
    by_machine = state.exclusions.by_machine = {exclusion.node: exclusion for exclusion in event.current}
    for node in sorted(state.exclusions.avoided):
        exclusion = by_machine.get(state.machine_of(node))
        if exclusion is None or exclusion.repaired:
            end_drain(state, node, now_s)
    for machine in event.ended:
        for node in _restricted_nodes(state, machine):
            # A drain that a user has requested in this run lasts until `undrain`.
            if node not in state.moves.draining or node in state.moves.by_policy:
                end_drain(state, node, now_s, repeats_self_tests=True)


def why_reject_undrain(state: JobState, node: str) -> str | None:
    """Return why an undrain would be rejected, or None."""
    machine = state.machine_of(node)
    if machine in state.exclusions.by_machine or _restricted_nodes(state, machine):
        return None
    return f"node {node} is not being drained"


def undrain_requested(state: JobState, node: str, now_s: float) -> None:
    """Return a machine to service, under each name that it has had in this job, and lift its exclusion."""
    if (rejection := why_reject_undrain(state, node)) is not None:
        state.log(rejection, "warning")
        return
    for name in _restricted_nodes(state, state.machine_of(node)):
        end_drain(state, name, now_s, repeats_self_tests=True)
    state.lift_exclusion(node)


def _restricted_nodes(state: JobState, machine: str) -> list[str]:
    """Return the machine's nodes that are drained or have quarantined slots."""
    restricted = {*state.moves.draining, *(node for node, _ in state.members.quarantined)}
    return sorted(node for node in restricted if state.machine_of(node) == machine)


def last_resort_due_s(state: JobState) -> float | None:
    """Return when the ranks stop waiting for a better node than an excluded one, or None if they do not wait."""
    waiting = state.waiting
    if waiting is None or waiting.until_s is None or not _last_resorts(state) or not lacks_slots(state):
        return None
    return waiting.since_s + min(LAST_RESORT_WAIT_S, state.config.spare_timeout_s / 2)


def use_last_resorts(state: JobState, now_s: float) -> None:
    """Use as many excluded nodes as the ranks need, once they have waited in vain. The exclusions remain."""
    while (due_s := last_resort_due_s(state)) is not None and now_s >= due_s:
        node = _last_resorts(state)[0]
        state.log(f"using node {node} although it is excluded: no other node has joined", "warning")
        end_drain(state, node, now_s)


def _last_resorts(state: JobState) -> list[str]:
    """Return the avoided nodes that could run ranks. A user may know of a fault that no self-test finds."""
    found = []
    for node in sorted(state.exclusions.avoided):
        exclusion = state.exclusions.by_machine.get(state.machine_of(node))
        if node in state.peer_directory.connected_nodes and exclusion and not exclusion.manual:
            found.append(node)
    return found
