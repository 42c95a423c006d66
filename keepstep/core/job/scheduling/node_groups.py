"""Keep the ranks that started on one node together, in a job that uses GPUs (`--replace-unit auto`).

A rank that runs apart from its node group has no NVLink to it, which slows every step of the job. So a vacant rank
stays on its node if it can, and otherwise goes to a node with room for the whole group. The live ranks follow by
migration, which needs no other copy of their state. If no node has room, `protection.placement` chooses any spare.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from keepstep.core.detection.rule import Symptom
from keepstep.core.job.protection.placement import group_of, initial_groups, node_preference
from keepstep.core.job.protection.restart_budget import count_worker_start, may_start_worker, renew_budget
from keepstep.core.job.protection.self_checks import protection
from keepstep.core.job.scheduling.backfill import reclaim_slot
from keepstep.core.job.scheduling.probation import begin_probation
from keepstep.core.policy.rules import PROBATION_S
from keepstep.core.state.incident import SUSPICION
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Worker
from keepstep.core.state.scheduling.node_groups import FAILURE_MEMORY_S, NodeGroup
from keepstep.core.state.scheduling.probation import Restriction
from keepstep.core.text import name_ranks

# After these waits a recovery takes any spare. A process on a broken GPU may never exit, or never start.
EXIT_WAIT_S = 15.0
START_WAIT_S = 120.0
MAX_ATTEMPTS, ATTEMPT_WINDOW_S = 3, 3600.0  # to reunite one group


class SlotReadiness(enum.IntEnum):
    """How soon a slot can take a rank, soonest first."""

    HOT = enum.auto()
    WARM = enum.auto()
    BACKFILLED = enum.auto()
    STARTING = enum.auto()
    FREE = enum.auto()
    EXITING = enum.auto()


@dataclass(frozen=True, slots=True)
class OpenSlot:
    """A slot without a rank, and its spare if it has one."""

    node: str
    slot: int
    readiness: SlotReadiness
    spare: int | None = None


OpenSlots = dict[str, dict[int, OpenSlot]]  # by node and slot


def count_slot_failure(
    state: JobState, worker: Worker, now_s: float, *, conclusive: bool = False, proven: bool = True
) -> None:
    """Count a worker's failure once. Its slot is avoided after a second one, or after a `conclusive` one.

    The slot is not quarantined, because the script may be at fault. Unless the failure is `proven`, the slot is
    avoided only for a probation.
    """
    previous, at_s = state.node_groups.last_failure.get((worker.node, worker.slot), (-1, -math.inf))
    # An unprotected job may never have described its state, from which the controller learns that it uses GPUs.
    may_restart_all = state.transparent and (state.script_restarts.is_checking or not protection(state).on)
    if worker.number <= previous or not (state.members.whole_nodes or may_restart_all):
        return
    repeated = now_s < at_s + FAILURE_MEMORY_S
    avoid = proven and (conclusive or repeated)
    state.node_groups.record_failure(worker, now_s, avoid=avoid)
    state.persist("note", {"about": "slot_failure", "worker": worker.number, "avoid": avoid, "at_s": now_s})
    if not proven and (conclusive or repeated):
        begin_probation(state, (worker.node, worker.slot), Restriction.AVOIDED, PROBATION_S, now_s)
    elif repeated and not conclusive:
        state.log(
            f"workers {previous} and {worker.number} both failed on slot {worker.slot} of {worker.node}: "
            f"ranks avoid that slot for {FAILURE_MEMORY_S / 3600:.0f} h",
            "warning",
        )


# ---- recovery ------------------------------------------------------------------------------------


def plan_recovery(
    state: JobState,
    vacant: Sequence[int],
    reserved: Collection[int],
    now_s: float,
    *,
    reuses_slots: bool = True,
) -> dict[int, OpenSlot]:
    """Return a slot for each vacant rank whose group fits on one node, without using `reserved` workers.

    With `reuses_slots`, that may be the slot of a rank's last worker, if that has yet to exit.
    """
    # A rank's own migration target is already built for it.
    placing = {rank for rank in vacant if group_of(state, rank) and _target_of(state, rank) is None}
    if not placing:
        return {}
    exit_by_s, start_by_s = _wait_limits_s(state, now_s)
    slowest = SlotReadiness.EXITING if now_s < exit_by_s else SlotReadiness.FREE
    if state.restarts.start_failures >= state.config.start_failure_limit:
        slowest = SlotReadiness.STARTING
    if now_s >= start_by_s:
        slowest = SlotReadiness.WARM
    exiting = [worker for rank in placing if reuses_slots and (worker := _worker_of(state, rank)).alive]
    slots = _open_slots(state, now_s, slowest, reserved, exiting)
    plan: dict[int, OpenSlot] = {}
    for group in sorted({group_of(state, rank) for rank in placing}):
        plan |= _place_group(state, group, placing, slots)
    return {rank: slot for rank, slot in plan.items() if rank in placing}


def reserve_workers(
    state: JobState, vacant: Sequence[int], reserved: Collection[int], now_s: float
) -> dict[int, Worker]:
    """Start the workers that `plan_recovery` needs, and return the worker on each rank's slot.

    That is still the failed worker while it exits. A start in place of an available spare costs no restart budget.
    """
    grouped = [rank for rank in vacant if group_of(state, rank)]
    if not grouped:
        return {}
    workers, started = state.members.workers, state.node_groups.started
    _count_suspicions(state, now_s)
    victims = [] if state.incident is None else state.incident.victims
    maybe_healthy = {victim.worker for victim in victims if victim.may_follow_peer}  # see `peer_faults`
    for worker in (
        *(_worker_of(state, rank) for rank in grouped),
        *map(workers.__getitem__, sorted(started)),
    ):
        if (
            not worker.active
            and worker.node in state.members.slots
            and worker.number not in state.recovery.in_place
            and worker.number not in maybe_healthy
            and not (state.outage and worker.number in state.outage.workers)
        ):
            count_slot_failure(state, worker, now_s, conclusive=worker.number in started)
    renew_budget(state, now_s)
    spares = {spare.number for spare in (*state.reserves(), *state.members.starting())}
    has_spares = len(spares.difference(reserved, started)) >= len(vacant)
    found = {}
    for rank, slot in plan_recovery(state, vacant, reserved, now_s).items():
        if slot.spare is None and not has_spares and not may_start_worker(state):
            continue
        reclaim_slot(state, slot.node, slot.slot, f"its slot is needed for rank {rank}")
        if slot.readiness is SlotReadiness.FREE:
            if not has_spares:
                count_worker_start(state, now_s)
            started.add(state.start_worker(slot.node, slot.slot, f"rank {rank} stays with its node group"))
        found[rank] = [worker for worker in state.members.of_node(slot.node) if worker.slot == slot.slot][-1]
    return found


def _count_suspicions(state: JobState, now_s: float) -> None:
    """Count the open incident's workers that were given up without proof, so that they do not count as crashes."""
    if state.incident is None:
        return
    # If a GPU has really stopped, a replacement on it would stall too.
    has_stalled = state.incident.evidence.get(SUSPICION, {}).get("symptom") == Symptom.STALLED
    for victim in state.incident.victims:
        if victim.cause in ("suspicion", "node") and victim.node in state.members.slots:
            worker = state.members.workers[victim.worker]
            count_slot_failure(state, worker, now_s, conclusive=has_stalled, proven=False)


def waits_for_exits(state: JobState, now_s: float) -> bool:
    """Return whether a restart of all ranks should still wait for its slots, instead of taking any that are free."""
    return state.members.whole_nodes and now_s < _wait_limits_s(state, now_s)[0]


def placement_deadlines(state: JobState, now_s: float) -> list[float]:
    """Return when a recovery stops waiting for the slots that it prefers."""
    if not state.members.whole_nodes or state.waiting is None:
        return []
    return [due_s for due_s in _wait_limits_s(state, now_s) if due_s > now_s]


def _wait_limits_s(state: JobState, now_s: float) -> list[float]:
    since_s = now_s if state.waiting is None else state.waiting.since_s
    return [since_s + min(wait_s, state.config.spare_timeout_s / 2) for wait_s in (EXIT_WAIT_S, START_WAIT_S)]


# ---- migration -----------------------------------------------------------------------------------


def plan_migration(
    state: JobState, group: NodeGroup, leaving: Collection[int], avoided: Collection[str], now_s: float
) -> dict[int, OpenSlot]:
    """Return new slots for the ranks in `leaving` and for those that must follow, or none if no node has room."""
    slots = _open_slots(state, now_s, SlotReadiness.FREE)
    return _place_group(state, group, leaving, {node: slots[node] for node in slots if node not in avoided})


def groups_to_reunite(state: JobState, now_s: float) -> list[NodeGroup]:
    """Return the groups that span several nodes and are not migrating, if it is time to seek a node for them."""
    groups, newest = state.node_groups, state.newest
    if not state.members.whole_nodes or newest is None:
        return []
    if groups.split[0] != newest.number:
        _find_split_groups(state, newest.number)
    if groups.searched == (moment := (state.members.version, int(now_s))):
        return []
    groups.searched = moment
    return [
        group
        for group in groups.split[1]
        if state.moves.by_rank.keys().isdisjoint(group)
        and groups.detached.isdisjoint(group)
        and len(_recent_attempts_s(state, group, now_s)) < MAX_ATTEMPTS
    ]


def count_attempt(state: JobState, group: NodeGroup, now_s: float) -> None:
    """Count an attempt to reunite a group, so that migrations that keep failing end."""
    state.node_groups.attempts_s[group] = attempts_s = [*_recent_attempts_s(state, group, now_s), now_s]
    if len(attempts_s) == MAX_ATTEMPTS:
        state.log(f"this is the hour's last attempt to reunite the node group of rank {group[0]}", "warning")


def _recent_attempts_s(state: JobState, group: NodeGroup, now_s: float) -> list[float]:
    return [at_s for at_s in state.node_groups.attempts_s.get(group, ()) if now_s < at_s + ATTEMPT_WINDOW_S]


def _find_split_groups(state: JobState, generation: int) -> None:
    groups, split = state.node_groups, []
    for initial in dict.fromkeys(initial_groups(state).values()):
        if len(set(map(state.node_of_rank, initial))) == 1:
            groups.detached.difference_update(rank for rank in initial if rank not in state.moves.by_rank)
            continue
        group = tuple(rank for rank in initial if rank not in groups.detached)
        if len(nodes := sorted(set(map(state.node_of_rank, group)))) > 1:
            split.append(group)
            if group not in groups.split[1]:
                state.log(
                    f"{name_ranks(group)} started on one node and now run on {', '.join(nodes)}: steps may be "
                    f"slower until they have migrated to one node with {len(group)} usable GPUs",
                    "warning",
                )
    groups.split = (generation, split)


# ---- choosing a node -----------------------------------------------------------------------------


def _worker_of(state: JobState, rank: int) -> Worker:
    assert state.newest is not None
    return state.members.workers[state.newest.ranks[rank]]


def _target_of(state: JobState, rank: int) -> Worker | None:
    if (warm_up := state.early_warm_ups.by_rank.get(rank)) is not None:
        return state.members.workers[warm_up.spare]
    move = state.moves.by_rank.get(rank)
    target = None if move is None or move.target is None else state.members.workers[move.target]
    return target if target and target.active and target.node not in state.moves.draining else None


def _open_slots(
    state: JobState,
    now_s: float,
    slowest: SlotReadiness,
    reserved: Collection[int] = (),
    exiting: Sequence[Worker] = (),
) -> OpenSlots:
    spares = [
        *(
            (spare, SlotReadiness.HOT if spare.readiness == "hot" else SlotReadiness.WARM)
            for spare in state.spares()
        ),
        *((spare, SlotReadiness.BACKFILLED) for spare in state.backfill_blocked_spares()),
        *((spare, SlotReadiness.STARTING) for spare in state.members.starting()),
    ]
    slots = [OpenSlot(spare.node, spare.slot, readiness, spare.number) for spare, readiness in spares]
    slots += (OpenSlot(node, slot, SlotReadiness.FREE) for node, slot in state.free_slots())
    slots += (OpenSlot(worker.node, worker.slot, SlotReadiness.EXITING) for worker in exiting)
    taken, unusable = (
        {*reserved, *state.claimed_spares()},
        state.node_health.suspected | state.moves.draining.keys(),
    )
    found: OpenSlots = {}
    for slot in slots:
        place = (slot.node, slot.slot)
        if slot.readiness > slowest or slot.spare in taken or slot.node in unusable:
            continue
        if place not in state.members.quarantined and not state.node_groups.avoids(place, now_s):
            found.setdefault(slot.node, {})[slot.slot] = slot
    return found


def _place_group(
    state: JobState, group: NodeGroup, placing: Collection[int], slots: OpenSlots
) -> dict[int, OpenSlot]:
    """Choose the node to which the fewest live ranks must move, and take the slots that it needs out of `slots`."""
    settled = {
        rank: (_target_of(state, rank) or _worker_of(state, rank)).node
        for rank in group
        if rank not in placing
    }
    present = Counter(settled.values())
    previous, preference = _worker_of(state, group[0]).node, node_preference(state, group[0])

    def cost(node: str) -> tuple[object, ...]:
        needed = len(group) - present[node]
        slowest_first = sorted(slot.readiness for slot in slots[node].values())[:needed][::-1]
        links = (state.impairment(node), node in state.spare_pool.links.slow)
        return needed, links, slowest_first, node != previous

    fitting = [node for node in slots if present[node] + len(slots[node]) >= len(group)]
    if not fitting:
        return {}
    costs = {node: cost(node) for node in fitting}
    lowest = min(costs.values())
    # The preference is slow to compute, and every node fits if all ranks have failed. So it only breaks ties.
    node = min((node for node in fitting if costs[node] == lowest), key=lambda node: (preference(node), node))
    moving = {rank: _worker_of(state, rank) for rank in group if settled.get(rank) != node}
    return _assign_slots(moving, slots[node])


def _assign_slots(moving: Mapping[int, Worker], slots: dict[int, OpenSlot]) -> dict[int, OpenSlot]:
    """Take the slots that are ready soonest. Among those, a rank keeps its GPU's index, and so its rail."""
    indexes = {worker.slot for worker in moving.values()}
    best = sorted(slots, key=lambda index: (slots[index].readiness, index not in indexes, index))
    taken = {index: slots.pop(index) for index in best[: len(moving)]}
    plan = {rank: taken.pop(worker.slot) for rank, worker in moving.items() if worker.slot in taken}
    return plan | dict(zip([rank for rank in moving if rank not in plan], taken.values(), strict=True))
