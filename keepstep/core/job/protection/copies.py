"""Find the copies from which a rank could be restored: its replicas, its migration source and its mirror."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from keepstep.core.job.protection.restart_budget import may_start_workers
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Worker


def has_state(state: JobState, number: int) -> bool:
    """Return whether a member holds its rank's state. A replacement does once it has received it."""
    incident = state.incident
    if incident is None or number in state.progress.resumed or number not in incident.replacements.values():
        return True
    return any(worker == number for _, worker in incident.received)


def live_holders(state: JobState, rank: int) -> Iterator[Worker]:
    """Yield the live members that hold the shard of `rank`, including its own worker."""
    newest, shard = state.newest, state.protection.shards.get(rank)
    if newest is None:
        return
    ranks = [rank] if shard is None else state.ranks_with_shard(shard)
    donors = [donor for donor, held in newest.donors.items() if held in ranks and state.is_member(donor)]
    for numbers in (map(newest.ranks.__getitem__, ranks), donors):
        for number in numbers:
            worker = state.members.workers.get(number)
            if worker is not None and worker.active and has_state(state, number):
                yield worker


def mirror_nodes(state: JobState, rank: int, covered_on: Mapping[int, str] | None = None) -> set[str]:
    """Return the nodes that are needed to rebuild the shard of `rank` from mirrors, or none if that is impossible.

    Without a live holder, each rank of the shard needs its own mirror or a shared one. `covered_on` stands in for the
    ranks that report none.
    """
    shard, found = state.protection.shards.get(rank), set()
    for owner in map(state.mirrors.owner_of, [rank] if shard is None else state.ranks_with_shard(shard)):
        mirror = state.mirrors.by_rank.get(owner)
        node = (mirror and mirror.covered_on) or (covered_on or {}).get(owner, "")
        if node not in state.peer_directory.connected_nodes:
            return set()
        found.add(node)
    return found


def writer_node(state: JobState, rank: int) -> str:
    """Return the node of the worker that writes a rank's mirror or last did, or "" if that is unknown."""
    writers = state.mirrors.ranks_seen or (state.newest.ranks if state.newest else ())
    worker = state.members.workers.get(writers[rank]) if writers else None
    return "" if worker is None else worker.node


def has_local_mirror(state: JobState, rank: int) -> bool:
    """Return whether the mirror that covers a rank is on the node that runs it, or last ran it."""
    mirror = state.mirrors.by_rank.get(rank)
    return mirror is not None and bool(mirror.covered_on) and mirror.covered_on == writer_node(state, rank)


def agents_hold_all_ranks(state: JobState) -> bool:
    """Return whether each rank should have a mirror, or tensors that were stashed before a restart in place."""
    mirrors, world_size, incident = state.mirrors, state.config.world_size, state.incident
    restarted = set(() if incident is None else incident.restarted_in_place)
    stashed = {state.protection.shards.get(rank, rank) for rank in restarted}
    # In mid-recovery the reports lag behind, so the vote decides about these ranks.
    uncovered = mirrors.uncovered.difference(() if incident is None else incident.replacements)
    for rank in range(world_size):
        owner = mirrors.owner_of(rank)
        if state.protection.shards.get(rank, rank) not in stashed and (
            owner in uncovered or owner not in mirrors.assigned()
        ):
            return False
    return True


def rebuilds_without_survivor(state: JobState) -> bool:
    """Return whether the agents can restore a job that has lost every worker, within the restart budget."""
    if not agents_hold_all_ranks(state):
        return False
    free_starts = sum(
        successor is None for old, successor in state.recovery.in_place.items() if state.is_member(old)
    )
    available = len(state.reserves()) + len(state.members.starting()) + free_starts
    return may_start_workers(state, state.config.world_size - available)


def survives_without_workers(state: JobState, rank: int, lost: Collection[int]) -> bool:
    """Return whether the state of `rank` could be restored if these workers were killed."""
    if any(worker.number not in lost for worker in live_holders(state, rank)):
        return True
    if not mirror_nodes(state, rank):
        return False
    workers = state.members.workers
    survivors = (number for number in state.member_ranks if number not in lost and workers[number].active)
    return any(has_state(state, number) for number in survivors) or rebuilds_without_survivor(state)


def has_other_copy(state: JobState, number: int, lost: Collection[int]) -> bool:
    """Return whether the state of a member, if it has any, is also with an agent or with a worker that is not `lost`."""
    rank = state.rank_of(number)
    if rank is None or not has_state(state, number):
        return True
    stashed_by = {} if state.incident is None else state.incident.stashed_by
    is_stashed = (
        rank in state.protection.shards
        and stashed_by.get(state.protection.shards[rank]) in state.members.slots
    )
    has_replica = any(worker.number not in lost for worker in live_holders(state, rank))
    return is_stashed or has_replica or bool(mirror_nodes(state, rank))


def survives_without_nodes(state: JobState, rank: int, lost: Collection[str]) -> bool:
    """Return whether a connected node other than these is known to hold the state of `rank`."""
    connected = state.peer_directory.connected_nodes
    if any(worker.node in connected and worker.node not in lost for worker in live_holders(state, rank)):
        return True
    nodes = mirror_nodes(state, rank)
    return bool(nodes) and nodes.isdisjoint(lost)


def holds_last_copy(state: JobState, node: str) -> bool:
    """Return whether some rank's state is known to exist only on this node."""
    ranks = (state.rank_of(worker.number) for worker in state.members.of_node(node))
    return any(
        rank is not None
        and rank in state.protection.shards
        and not survives_without_nodes(state, rank, (node,))
        for rank in ranks
    )
