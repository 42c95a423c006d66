"""The job's side of the rule: how long torchrun would wait, and what a recovery without the suspects would cost."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from keepstep.core.events import ScriptTimeoutsChanged
from keepstep.core.job.protection.backups import ranks_without_backup
from keepstep.core.job.protection.copies import has_state, live_holders, mirror_nodes
from keepstep.core.job.protection.self_checks import why_unrecoverable
from keepstep.core.job.restarts_in_place import can_replace
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.membership import Worker
from keepstep.core.state.suspicions import SuspectKey
from keepstep.core.timeouts import GLOO_TIMEOUT_S, MAX_TIMEOUT_S
from keepstep.core.worker.standstill import QUIET_S

USUAL_COPY_BYTES_PER_S = 1e9


def script_timeouts_changed(state: JobState, event: ScriptTimeoutsChanged) -> None:
    if (rank := state.rank_of(event.worker)) is not None:
        state.suspicions.script_timeouts_s[rank] = min(event.timeout_s, MAX_TIMEOUT_S)
        state.suspicions.nccl_retries_s = event.nccl_retries_s


def script_timeout_s(state: JobState) -> float:
    """Return the longest timeout of the script's process groups. A shorter one is reported when it passes."""
    return max(state.suspicions.script_timeouts_s.values(), default=GLOO_TIMEOUT_S)


def reconnect_s(state: JobState) -> float:
    """Return how long it takes to reconnect the same workers and repeat a step."""
    return state.protection.replicas.workload.nccl_setup_s + state.moves.step_timer.step_s


def recovery_s(state: JobState, ranks: int) -> float:
    """Return how long the work takes that is left to replace this many ranks, from the job's own measurements."""
    restore_s = state.recovery.measured.restore_s
    if restore_s is None:
        restore_s = state.protection.replicas.workload.state_bytes / USUAL_COPY_BYTES_PER_S
    return _exits_s(state) + _preparation_s(state, ranks) + restore_s + reconnect_s(state)


def _exits_s(state: JobState) -> float:
    """On GPUs, the kill of a rank and then the survivors' abort each wait until the collectives stand still."""
    uses_nccl = state.suspicions.nccl_retries_s > 0
    return 2 * QUIET_S if uses_nccl else 0.0


def setup_s(state: JobState) -> float:
    """Return how long an idle spare takes to run the script's setup."""
    measured_s = state.recovery.measured.warm_up_s
    return _first_setup_s(state) if measured_s is None else measured_s


def _first_setup_s(state: JobState) -> float:
    workload = state.protection.replicas.workload
    return workload.setup_s or workload.startup_s  # the ledgers of earlier releases have only the latter


def _preparation_s(state: JobState, ranks: int) -> float:
    """Return how long it takes until that many workers can receive their state."""
    startup_s = state.protection.replicas.workload.startup_s
    spares = state.spares()
    if not 0 < ranks <= len(spares):
        imports_s = max(0.0, startup_s - _first_setup_s(state))
        return imports_s + setup_s(state)
    if not state.transparent and ranks <= sum(spare.readiness == "hot" for spare in spares):
        return 0.0
    warm_ups = state.early_warm_ups.by_rank.values()
    if ranks > len(warm_ups):
        return setup_s(state)
    # A recovery would have to wait for these warm-ups too. So their limit can be generous, and is rarely reached.
    return 0.0 if all(warm_up.is_ready for warm_up in warm_ups) else max(setup_s(state), startup_s)


def ranks_of(state: JobState, suspects: Iterable[SuspectKey]) -> dict[int, Worker]:
    """Return the live workers that run the script as a rank, among these workers and on these nodes."""
    members = state.members
    # A script may download its data for hours before its first generation, or may never join one.
    original_ranks = members.launch.ranks if state.newest is None else {}
    return {
        worker.number: worker
        for key in suspects
        for worker in (members.of_node(key) if isinstance(key, str) else [members.workers[key]])
        if worker.active and (state.is_member(worker.number) or worker.number in original_ranks)
    }


def awaited_mirror_nodes(state: JobState) -> set[str]:
    """Return the nodes from whose mirrors the open incident has yet to rebuild a rank."""
    if state.incident is None or state.phase is not JobPhase.RUNNING:
        return set()
    ranks = {*state.incident.replacements, *(state.member_ranks[number] for number in state.gone())}
    mirrors = state.mirrors.by_rank
    return {
        mirrors[rank].covered_on
        for rank in mirrors.keys() & map(state.mirrors.owner_of, ranks)
        if mirrors[rank].covered_on in state.node_health.suspected
        and not state.nodes[mirrors[rank].covered_on].agent_exited
        and not any(live_holders(state, rank))
    }


def is_any_rank_waiting(state: JobState, silent_ranks: Collection[int]) -> bool:
    """Return whether the job has a rank besides these, or is getting a new one."""
    ranks = state.member_ranks or state.members.launch.ranks
    finished = len(state.gone()) if state.lifecycle.finishing else 0
    return len(silent_ranks) + finished < len(ranks)


def why_not_lossless(
    state: JobState, suspects: Collection[SuspectKey], awaited_mirrors: Collection[str], now_s: float
) -> str | None:
    """Return why the job cannot go on at once from its last step without all of these suspects, or None.

    They are judged together. One of them may hold the copies of another, and training needs every rank anyway.

    Args:
        awaited_mirrors: The result of `awaited_mirror_nodes`.
    """
    if awaited_mirrors:
        return "the recovery needs a mirror that is out of reach"
    lost = ranks_of(state, suspects)
    if not lost or state.config.observe:
        return None
    if not state.progress.setup_over or state.phase.is_past_training:
        return "no rank can be replaced outside the training loop"
    if not is_any_rank_waiting(state, lost):
        return "no other rank is running"
    if why_unrecoverable(state, list(lost)) or state.verification.why_unrestorable():
        return "protection is off"
    nodes = {key for key in suspects if isinstance(key, str)}
    if not has_copies_elsewhere(state, lost, nodes):
        return "its state has no other copy within reach"
    # The job's last save needs the copies, but no new worker.
    if state.checkpoints.last is None and not _has_room(state, lost.values(), nodes, now_s):
        return "nothing can take its place"
    return None


def has_copies_elsewhere(state: JobState, lost: Collection[int], nodes: Collection[str] = ()) -> bool:
    """Return whether the `lost` members could be restored without each other and without these nodes."""
    unusable = {*nodes, *state.node_health.suspected}
    covered_on: dict[int, str] = {}
    for partition in state.node_health.partitions.values():
        unusable |= partition.unreached
        covered_on |= partition.covered_on
    # A survivor that holds the GIL cannot vote, so a recovery restarts it too.
    needed = {*lost, *state.stalls.holding_gil(state.progress.published)}
    ranks = {
        state.member_ranks[number]
        for number in needed
        if state.is_member(number) and has_state(state, number)
    }
    # A partitioned node misses its backups only since the partition, in which no step was committed.
    silent_nodes = {*nodes} - state.node_health.partitions.keys()
    if any(
        state.node_of_rank(rank) in silent_nodes for rank in ranks.intersection(ranks_without_backup(state))
    ):
        return False
    stashed_by = {} if state.incident is None else state.incident.stashed_by
    for shard, rank in {state.protection.shards.get(rank, str(rank)): rank for rank in ranks}.items():
        holders = live_holders(state, rank)
        has_replica = any(holder.number not in needed and holder.node not in unusable for holder in holders)
        is_stashed = stashed_by.get(shard) in state.members.slots and stashed_by[shard] not in unusable
        mirrors = mirror_nodes(state, rank, covered_on)
        if not (has_replica or is_stashed or (mirrors and mirrors.isdisjoint(unusable))):
            return False
    return True


def _has_room(state: JobState, lost: Collection[Worker], nodes: Collection[str], now_s: float) -> bool:
    if not can_replace(state, len(lost), now_s):
        return False
    if state.config.nodes_are_replaced or state.config.can_preempt:
        return True
    # A worker that is killed frees its own slot, but a node's slots go with it.
    needed = sum(worker.node in nodes for worker in lost)
    spares = sum(spare.node not in nodes for spare in (*state.reserves(), *state.members.starting()))
    return needed <= spares + sum(node not in nodes for node, _ in state.free_slots())
