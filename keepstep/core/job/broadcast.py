"""Send the newest generation to agents: when it is created, when one joins, and when the set of nodes
changes.

An announcement also carries agent addresses, backup nodes and mirror nodes. It is only repeated to all agents if
those have changed, and changes are batched, because thousands of agents may rejoin a new controller at once.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from keepstep.core.actions import Announce, AnnounceTo, SetProtected, SweepMirrors
from keepstep.core.job.protection import placement
from keepstep.core.job.protection.mirrors import decision_pending, update_mirrors
from keepstep.core.ranks import changed_ranks
from keepstep.core.state.generations import generation_to_body
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import WorkerStage
from keepstep.core.types import Generation

INTERVAL_S = 0.1
SWEEP_INTERVAL_S = 1.0


def start_generation(
    state: JobState, generation: Generation, reason: str, now_s: float, *, brief: str = ""
) -> None:
    """Place a new generation's store, persist the generation, then announce it. See `Log` for `brief`."""
    generation = replace(generation, store=placement.store_node(state, generation))
    before = state.newest
    body = {**generation_to_body(generation), "reason": reason, "published": state.progress.published}
    if generation.fresh and state.checkpoints.loaded_size:
        body["saved_world_size"] = state.checkpoints.loaded_size
    state.persist("generation", body)
    state.add_generation(generation)
    unassigned = (None,) * len(generation.ranks)
    old = unassigned if generation.fresh or before is None else before.ranks
    replacements = {rank: generation.ranks[rank] for rank in changed_ranks(old, generation.ranks)}
    state.all_members.update(replacements.values())
    for number in replacements.values():
        state.members.workers[number].stage = WorkerStage.RUNNING
    if state.incident is not None:
        state.incident.decide(generation, replacements, now_s)
        state.persist("incident_phase", state.incident.body())
    logged = reason if state.incident is None else state.incident.without_causes(reason)
    state.log(f"generation {generation.number}: {logged}" if generation.number else logged, brief=brief)
    update_mirrors(state, now_s)
    announce(state, reason)
    for line in placement.colocation_warnings(state, [*replacements] if not generation.fresh else ()):
        state.log(f"{line}: losing that node would lose every copy", "warning")
        state.persist("note", {"about": "placement", "text": line, "generation": generation.number})
    state.warm_up_spares()


def announce(state: JobState, reason: str) -> None:
    """Send the newest generation to every agent."""
    state.broadcast.known, state.broadcast.due_s = build_announcement(state, reason), None
    state.actions.append(state.broadcast.known)


def build_announcement(state: JobState, reason: str) -> Announce:
    """Build the announcement of the newest generation and the current nodes."""
    assert state.newest is not None
    keepers, second_keepers = placement.backup_nodes(state)
    measured = state.protection.replicas.workload  # after the first two steps, which may include compilation
    return Announce(
        generation=state.newest,
        reason=reason,
        peers=state.peer_directory.peers(),
        keepers=keepers,
        ahead=state.moves.pending,
        second_keepers=second_keepers,
        mirrors=state.mirrors.assigned(),
        mirrors_pending=decision_pending(state),
        fresh_since=next((one.number for one in reversed(state.generations) if one.fresh), 0),
        workload=replace(measured, step_s=state.moves.step_timer.step_s or measured.step_s),
        hosts=state.rank_hosts(),
        former_mirrors=dict(state.mirrors.former_nodes),
        mirror_owners=state.mirrors.owners(),
    )


def update_joined_agent(state: JobState, node: str, now_s: float) -> None:
    """Bring an agent that has just joined up to date."""
    if state.protection.announced is not None:
        state.actions.append(SetProtected(protected=state.protection.announced, node=node))
    if not _has_generation_to_send(state):
        return
    update_mirrors(state, now_s)
    assert state.newest is not None
    broadcast = state.broadcast
    found = build_announcement(
        state, f"the agent of {node} joined; the current generation is {state.newest.number}"
    )
    if broadcast.known is not None and _same_contents(broadcast.known, found):
        state.actions.append(AnnounceTo(node=node, announce=broadcast.known))
    elif now_s >= broadcast.next_s:
        broadcast.next_s = now_s + INTERVAL_S
        announce(state, found.reason)
    else:
        state.actions.append(AnnounceTo(node=node, announce=found))
        broadcast.due_s = broadcast.next_s


def schedule_broadcast(state: JobState, now_s: float) -> None:
    """Schedule a broadcast of new backup or mirror nodes, which may be needed even if no rank died."""
    soon_s = now_s + INTERVAL_S if state.gone() else now_s  # a new generation would include it
    state.broadcast.due_s = max(soon_s, state.broadcast.next_s)


def broadcast_changes(state: JobState, now_s: float) -> None:
    """Broadcast pending changes if they are due."""
    broadcast, known = state.broadcast, state.broadcast.known
    if _tends_mirrors(state):
        update_mirrors(state, now_s)
        _sweep_idle_nodes(state, now_s)
        changed = known is not None and _mirrors_of(known) != (
            state.mirrors.assigned(),
            state.mirrors.owners(),
            decision_pending(state),
        )
        if broadcast.due_s is None and (changed or _can_add_backup_nodes(state)):
            schedule_broadcast(state, now_s)
    if broadcast.due_s is None or now_s < broadcast.due_s:
        return
    broadcast.due_s = None
    if _has_generation_to_send(state) and broadcast.known is not None:
        found = build_announcement(state, "the set of nodes, backup nodes or mirror nodes changed")
        if not _same_contents(broadcast.known, found):
            broadcast.next_s = now_s + INTERVAL_S
            announce(state, found.reason)


def _sweep_idle_nodes(state: JobState, now_s: float) -> None:
    """Send the job's progress to the nodes without ranks. The others learn it from their own workers."""
    broadcast = state.broadcast
    published = state.progress.published
    if now_s < broadcast.next_sweep_s or published == broadcast.swept_step:
        return
    # A recovery may still lower the published step.
    if state.newest is None or state.incident is not None or not state.mirrors.by_rank:
        return
    broadcast.swept_step = published
    broadcast.next_sweep_s = now_s + SWEEP_INTERVAL_S
    for node in sorted(state.peer_directory.connected_nodes.keys() - state.member_nodes()):
        state.actions.append(SweepMirrors(node=node, generation=state.newest.number, published=published))


def broadcast_due_s(state: JobState) -> float | None:
    """Return when `broadcast_changes` must run."""
    marks = [state.broadcast.due_s]
    if _tends_mirrors(state):
        marks += [state.mirrors.due_s, state.mirrors.locality.due_s]
    return min((mark for mark in marks if mark is not None), default=None)


def _can_add_backup_nodes(state: JobState) -> bool:
    """Return whether the last announcement has too few backup nodes, as it does if nodes were silent then."""
    known = state.broadcast.known
    if known is None:
        return False
    per_node = min(2, len(state.peer_directory.connected_peers) - 1)
    return len(known.keepers) + len(known.second_keepers) < per_node * len(state.member_nodes())


def _tends_mirrors(state: JobState) -> bool:
    return _has_generation_to_send(state) and not state.phase.is_exiting


def _has_generation_to_send(state: JobState) -> bool:
    return state.newest is not None and not state.lifecycle.restarting and not state.lifecycle.finishing


def _same_contents(one: Announce, other: Announce) -> bool:
    """Return whether two announcements carry the same information."""
    return (one.generation.number, one.ahead) == (other.generation.number, other.ahead) and (
        (one.peers, one.keepers, one.second_keepers, _mirrors_of(one))
        == (other.peers, other.keepers, other.second_keepers, _mirrors_of(other))
    )


def _mirrors_of(announcement: Announce) -> tuple[Mapping[int, str], Mapping[int, int], bool]:
    """Return the mirror fields as a tuple, which compares an unchanged mapping by identity."""
    return announcement.mirrors, announcement.mirror_owners, announcement.mirrors_pending
