"""Save a transparent job from its agents' memory, when no live rank holds state, or none answers.

Each node lists the lineages to which its share of the ranks could be restored, and then writes their parts of the newest
one that all have listed. Requests are repeated until they are answered.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.core.actions import SaveFromMemory
from keepstep.core.events import MemoryOffered, MemorySaved
from keepstep.core.job.checkpointing.directory import REPEAT_S, directory_node, settings
from keepstep.core.job.checkpointing.saving import abandon, fail, open_save, saved_outcome, unsaved_outcome
from keepstep.core.job.protection.copies import agents_hold_all_ranks
from keepstep.core.job.protection.self_checks import why_unrecoverable
from keepstep.core.job.restarts_in_place import is_warming_up
from keepstep.core.state.checkpoints import LastSave, MemorySave
from keepstep.core.state.job_state import JobState
from keepstep.core.state.nodes import AgentConnectionState


def can_save_from_memory(state: JobState) -> bool:
    """Return whether a recovery without a survivor would be tried, if there were workers for it."""
    if state.config.checkpoints is None or not state.transparent:
        return False
    if not state.progress.setup_over or why_unrecoverable(state, state.gone()):
        return False
    return agents_hold_all_ranks(state) and bool(directory_node(state))


def begin_memory_save(state: JobState, last: LastSave, now_s: float) -> None:
    """Ask the nodes what they could save. Requires `can_save_from_memory`."""
    state.log("no live rank holds state, so the agents save the snapshots and mirrors in their memory")
    end_warm_ups(state)
    serial = state.checkpoints.new_serial(now_s)
    requests = {
        node: SaveFromMemory(node=node, serial=serial, sources={rank: _source(state, rank) for rank in ranks})
        for node, ranks in _ranks_by_node(state).items()
    }
    last.memory_save = MemorySave(serial=serial, requests=requests, pending=set(requests))
    advance_memory_save(state, last, now_s)


def end_warm_ups(state: JobState) -> None:
    """Kill the replacements. One that completed its recovery would change the mirrors while they are copied."""
    for number in list(state.member_ranks):
        if state.members.workers[number].active and is_warming_up(state, number):
            state.kill(number, "the job is saving its last checkpoint")


def _ranks_by_node(state: JobState) -> dict[str, list[int]]:
    """Give each rank to its own node, and spread those of lost nodes over the others."""
    assert state.newest is not None
    shares: dict[str, list[int]] = {directory_node(state): []}
    displaced = []
    for rank, number in enumerate(state.newest.ranks):
        node = state.members.workers[number].node
        if node in state.peer_directory.connected_nodes:
            shares.setdefault(node, []).append(rank)
        else:
            displaced.append(rank)
    for rank in displaced:
        min(shares.values(), key=len).append(rank)
    return {node: ranks for node, ranks in shares.items() if ranks}


def _source(state: JobState, rank: int) -> int:
    """Return the rank under which the tensors of `rank` are stored. Replicas share a stash or a mirror."""
    shard = state.protection.shards.get(rank)
    if shard is None or rank in state.mirrors.assigned():
        return rank
    return state.ranks_with_shard(shard)[0]


def advance_memory_save(state: JobState, last: LastSave, now_s: float) -> None:
    """Send the requests that are due, unless a node that has yet to answer is lost."""
    memory_save = last.memory_save
    assert memory_save is not None
    if now_s < memory_save.repeat_s:
        return
    memory_save.repeat_s = now_s + REPEAT_S
    for node in sorted(memory_save.pending):
        if node not in state.nodes or state.nodes[node].link is AgentConnectionState.LOST:
            _fail(state, last, f"{node} was lost", now_s)
            return
        state.actions.append(memory_save.requests[node])


def memory_reported(state: JobState, event: MemoryOffered | MemorySaved, now_s: float) -> None:
    """Apply a node's answer, unless it is a repeated one or answers an earlier request."""
    last = state.checkpoints.last
    if last is None or last.outcome or (memory_save := last.memory_save) is None:
        return
    if event.serial != memory_save.serial or event.node not in memory_save.pending:
        return
    memory_save.pending.remove(event.node)
    if isinstance(event, MemoryOffered):
        offered = set(event.lineages)
        memory_save.common = offered if memory_save.common is None else memory_save.common & offered
        if not memory_save.pending:
            _request_parts(state, last, memory_save, now_s)
    elif event.error:
        _fail(state, last, f"{event.node}: {event.error}", now_s)
    elif (save := state.checkpoints.saves.get(memory_save.name)) is not None:
        save.reported.update(memory_save.requests[event.node].sources)
        save.bytes += event.bytes


def _request_parts(state: JobState, last: LastSave, memory_save: MemorySave, now_s: float) -> None:
    """Have the newest common lineage saved. Every rank has completed its gradients, even if none has committed it."""
    newest = state.newest
    assert newest is not None
    if not memory_save.common:
        _fail(state, last, "the ranks' copies have no step in common", now_s)
        return
    best = max(memory_save.common, key=lambda lineage: (lineage.step, lineage.tail, lineage.digest))
    if best.step <= state.checkpoints.saved_step:
        last.outcome = saved_outcome(state, state.checkpoints.saved_step)
        return
    serial = state.checkpoints.new_serial(now_s)
    name = settings(state).name(best.step, newest.number, emergency_save=True)
    name += str(serial) if last.is_repeat else ""
    save = open_save(state, name, best.step, "rescue", newest.number, newest.ranks, now_s)
    save.lineage = best.digest
    save.is_from_memory = True
    requests = {
        node: replace(request, serial=serial, name=name, lineage=best)
        for node, request in memory_save.requests.items()
    }
    last.memory_save = MemorySave(serial=serial, requests=requests, pending=set(requests), name=name)


def _fail(state: JobState, last: LastSave, reason: str, now_s: float) -> None:
    assert last.memory_save is not None
    if (save := state.checkpoints.saves.get(last.memory_save.name)) is None:
        state.log(f"cannot save from the agents' memory: {reason}", "error")
    else:
        fail(state, save, reason, now_s)
        abandon(state, save)
    last.outcome = unsaved_outcome(state)
