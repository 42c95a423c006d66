"""Let spares warm up for silent ranks while the job waits for them, in transparent mode.

Such a spare is a migration's target without a source: it runs the setup in its sandbox, and joins nothing before a
generation names it. So an early warm-up changes when a rank is replaced, but never whether that is safe.

A process that has run the script as one rank can take no other. So the spare either gets that rank or is killed, and
a later controller, which finds it in the ledger, kills it. The worker that starts in its place costs no restart budget.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

from keepstep.core.actions import Prepare
from keepstep.core.detection.rule import SETTLING_S
from keepstep.core.events import MigrationTargetReady
from keepstep.core.job.protection.placement import choose_replacements
from keepstep.core.job.scheduling.node_groups import plan_recovery
from keepstep.core.job.suspicions.costs import recovery_s, setup_s
from keepstep.core.state.incident import EARLY_WARM_UP
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.membership import Worker
from keepstep.core.state.scheduling.spares import EarlyWarmUp
from keepstep.core.text import name_ranks

# The processes of a suspended job are reported one by one, and no spare must be used up for the first.
START_AFTER_S = 1.0
# After a silence that has ended by itself, the next one must last this many times as long.
HARMLESS_SILENCE_FACTOR = 2.0
MIN_SETUP_S = 0.5  # a shorter one is not worth a spare


def advance_early_warm_ups(state: JobState, now_s: float) -> None:
    """End the warm-ups that are of no more use, and begin those that are due. Runs after `judge_suspects`."""
    early = state.early_warm_ups
    silent = state.suspicions.silent_since_s(state.progress.published)
    if not state.transparent or not (silent or early.by_rank):
        return
    if state.phase is not JobPhase.RUNNING:
        early.by_rank.clear()  # the spares end with the ranks
        return
    before = dict(early.by_rank)
    for rank in before:
        _end_if_useless(state, rank, silent, now_s)
    due_s = _begin_if_due(state, silent, now_s)
    if early.by_rank != before:
        due_s = now_s  # the cost of a recovery has changed, and with it the wait
    if due_s is not None:
        state.suspicions.judge_by(due_s)


def spare_warmed_up(state: JobState, event: MigrationTargetReady) -> None:
    warm_up = state.early_warm_ups.by_rank.get(event.rank)
    if warm_up is not None and warm_up.spare == event.worker:
        warm_up.is_ready = True


def prepared_spares(state: JobState, vacant: Collection[int]) -> dict[int, Worker]:
    """Return the spare that has begun to warm up, for each of these ranks that has one."""
    warm_ups = state.early_warm_ups.by_rank
    spares = {rank: state.members.workers[warm_ups[rank].spare] for rank in warm_ups.keys() & vacant}
    return {rank: spare for rank, spare in spares.items() if spare.active}


def hand_over(state: JobState, chosen: Mapping[int, int]) -> None:
    """Note in the open incident which of the workers that are `chosen` for vacant ranks have warmed up early."""
    warm_ups = state.early_warm_ups.by_rank
    ranks = sorted(rank for rank, warm_up in warm_ups.items() if chosen.get(rank) == warm_up.spare)
    for rank in ranks:
        del warm_ups[rank]
    if ranks and state.incident is not None:
        state.incident.evidence[EARLY_WARM_UP] = True


def make_room_for(state: JobState, vacant: Collection[int]) -> None:
    """Free the slots of the spares that warm up for other ranks. Those may yet return, and the vacant ones will not."""
    for rank in state.early_warm_ups.by_rank.keys() - vacant:
        _discard(state, rank, "a rank that has failed needs a new worker")


# ---- ending ---------------------------------------------------------------------------------------


def _end_if_useless(state: JobState, rank: int, silent: Collection[int], now_s: float) -> None:
    early, workers = state.early_warm_ups, state.members.workers
    warm_up = early.by_rank[rank]
    spare = workers[warm_up.spare]
    if not spare.active:
        # The next spare would probably meet the same service, or the same lack of memory or of a GPU.
        early.delay(math.inf, now_s)
        _discard(state, rank, "its warm-up has failed")
    elif spare.node in state.node_health.suspected or spare.node in state.moves.draining:
        _discard(state, rank, f"its node {spare.node} is not available")
    elif not state.is_member(warm_up.source):
        _discard(state, rank, "another worker has taken the rank")
    elif workers[warm_up.source].active and warm_up.source not in silent:
        early.delay(HARMLESS_SILENCE_FACTOR * (now_s - warm_up.silent_since_s), now_s)
        _discard(state, rank, "the rank has returned")


def _discard(state: JobState, rank: int, why: str) -> None:
    spare = state.members.workers[state.early_warm_ups.by_rank.pop(rank).spare]
    state.early_warm_ups.discarded += 1
    if spare.active:
        reason = f"it has warmed up for rank {rank}, and {why}"
        state.log(f"spare worker {spare.number} is replaced: {reason}")
        state.kill(spare.number, reason)


# ---- beginning ------------------------------------------------------------------------------------


def _begin_if_due(state: JobState, silent: Mapping[int, float], now_s: float) -> float | None:
    """Begin a warm-up for each silent rank that has none. Returns a time if it is too early for that."""
    early, suspicions = state.early_warm_ups, state.suspicions
    # A recovery waits for its slowest replacement, so nothing is gained unless every rank gets a spare.
    if not _may_begin(state) or not len(early.by_rank) < len(silent) <= len(state.spares()):
        return None
    assert suspicions.lossless_since_s is not None
    due_s = max(
        min(silent.values()) + max(START_AFTER_S, early.delay_s(now_s)),
        suspicions.lossless_since_s + SETTLING_S,
    )
    if now_s < due_s:
        return due_s if due_s < math.inf else None
    situation = (frozenset(silent), state.members.version, now_s // START_AFTER_S)
    if situation != early.tried:  # the choice looks at every spare, and this runs after every event
        early.tried = situation
        sources = {state.member_ranks[number]: number for number in silent if state.is_member(number)}
        ranks = sorted(sources.keys() - early.by_rank.keys())
        if spares := _choose_spares(state, ranks, silent, now_s):
            for rank, spare in spares.items():
                source = sources[rank]
                early.by_rank[rank] = EarlyWarmUp(spare=spare, source=source, silent_since_s=silent[source])
            _begin(state, ranks, min(silent.values()), now_s)
    return None


def _may_begin(state: JobState) -> bool:
    """A decision that is being confirmed must not be put off, and vacant ranks have the first claim on spares."""
    return not (
        state.suspicions.lossless_since_s is None
        or state.suspicions.pending
        or state.gone()
        or state.config.observe
        or state.checkpoints.last
        or state.moves.pending
        or state.outage
        or setup_s(state) < MIN_SETUP_S
    )


def _choose_spares(
    state: JobState, ranks: Sequence[int], silent: Collection[int], now_s: float
) -> dict[int, int] | None:
    """Return the spare that a recovery would give to each rank, or None if it would give one of them another worker."""
    stopped = state.suspicions.stopped
    migrating = state.moves.targets().values()
    if any(rank in migrating or rank in state.verification.not_drilled for rank in ranks):
        return None  # it has a target already, or its warm-up would stop at a service
    silent_nodes = {state.members.workers[number].node for number in silent}
    if state.config.replace_unit == "node" and any(
        state.is_member(worker.number) and worker.number not in silent
        for node in silent_nodes
        for worker in state.members.of_node(node)
    ):
        return None  # the recovery would need spares for their other ranks too
    unusable = {*state.claimed_spares(), *stopped}
    unusable.update(
        spare.number
        for spare in state.spares()
        if spare.is_uncontained
        or spare.node in state.node_health.partitions
        or state.node_groups.avoids((spare.node, spare.slot), now_s)
    )
    # A rank with a node group prefers its own slot, unless its GPU or its node is the suspect.
    slots = plan_recovery(state, ranks, unusable, now_s, reuses_slots=not stopped.keys().isdisjoint(silent))
    spares = {spare.number: spare for spare in state.spares() if spare.number not in unusable}
    chosen = {}
    for rank, slot in slots.items():
        if slot.spare is None or spares.pop(slot.spare, None) is None:
            return None
        chosen[rank] = slot.spare
    others = [rank for rank in ranks if rank not in chosen]
    if len(spares) < len(others):
        return None
    return chosen | dict(zip(others, choose_replacements(state, others, list(spares.values())), strict=True))


def _begin(state: JobState, ranks: Sequence[int], since_s: float, now_s: float) -> None:
    warm_ups = state.early_warm_ups.by_rank
    state.persist("note", {"about": EARLY_WARM_UP, "workers": [warm_ups[rank].spare for rank in ranks]})
    for rank in ranks:
        warm_up = warm_ups[rank]
        state.actions.append(
            Prepare(worker=warm_up.spare, rank=rank, source=warm_up.source, address="", is_early=True)
        )
    left_s = max(1.0, since_s + recovery_s(state, len(warm_ups)) - now_s)
    state.log(
        f"warming up for {name_ranks(ranks)} meanwhile: the wait includes that, for up to {left_s:.0f} s"
    )
