"""The controller's response to replicas that differ: rebuild a minority, alert, or back the state up per rank.

An outvoted worker is fenced and replaced like a dead one, so the recovery protocol needs no extra rule.
NaN weights are only reported, because they reach all replicas alike.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from keepstep.core.events import (
    KeepPerRank,
    NanFound,
    RecoveryAssumed,
    RecoveryInexact,
    ReplicaChecked,
    ReplicaEvent,
    SourcesDiverged,
)
from keepstep.core.job.failures.worker_loss import member_lost
from keepstep.core.job.progress import advance_published, is_current_report
from keepstep.core.job.protection.replica_rules import ABOUT
from keepstep.core.job.protection.script_restarts import with_outcome
from keepstep.core.job.protection.self_checks import why_unrecoverable
from keepstep.core.job.scheduling.node_groups import count_slot_failure
from keepstep.core.replicas.comparison import ReplicaKind, compare, decode_all, list_names
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.text import numbers
from keepstep.errors import WireError

# A rank that differs again this soon, in a new process, is changed by the script. Rebuilding it would not help.
RELAPSE_STEPS = 1000


def handle_replica_event(state: JobState, event: ReplicaEvent, now_s: float) -> None:
    """Apply one report from a worker."""
    if not state.is_member(event.worker):
        return
    match event:
        case ReplicaChecked():
            _replica_checked(state, event, now_s)
        case NanFound():
            _nan_found(state, event)
        case SourcesDiverged():
            _diverged(state, event.step, event.names, event.sources, event.outvoted, now_s)
        case RecoveryAssumed():
            # The generation does not matter: a later failure in the same incident does not undo the restore.
            if state.incident and event.generation in state.incident.generations:
                # All ranks may report the same, and the incident's body lists them all.
                is_new = state.incident.record_assumptions(event, state.member_ranks[event.worker])
                if is_new:
                    state.persist("incident_phase", state.incident.body())
        case RecoveryInexact():
            incident, reason = state.incident, f"rank {state.rank_of(event.worker)}: {event.reason}"
            if (
                incident
                and is_current_report(state, event.worker, event.generation)
                and not incident.inexact_reason
            ):
                incident.mark_inexact(reason)
                state.log(f"incident {incident.number} is not verified as bit-exact: {reason}", "warning")


def _nan_found(state: JobState, event: NanFound) -> None:
    if state.protection.comparisons.has_reported_nan:
        return
    state.protection.comparisons.has_reported_nan = True
    rank = state.member_ranks[event.worker]
    state.persist("note", {"about": "nan", "rank": rank, "step": event.step, "clean_step": event.clean_step})
    if event.clean_step is None:
        when = f"before the check at step {event.step}"
    else:
        when = f"between the checks at steps {event.clean_step} and {event.step}"
    kept = "" if state.config.checkpoints is None else ", and checkpoints without NaN are kept"
    state.log(
        f"weights became NaN {when} (first reported by rank {rank}). Keepstep does not stop the job{kept}",
        "error",
    )


def _replica_checked(state: JobState, event: ReplicaChecked, now_s: float) -> None:
    shard = state.protection.shards.get(state.member_ranks[event.worker])
    if shard is None or len(state.protection.shards) < state.config.world_size:
        return
    size = len(state.ranks_with_shard(shard))
    encoded = state.protection.comparisons.add(shard, event.lineage, event.worker, event.table, size)
    if encoded is None or len(set(encoded.values())) == 1:
        return
    if not all(map(state.is_member, encoded)):
        return  # a rank changed workers during this step and may have reported twice
    try:
        tables = decode_all(encoded)
    except WireError as error:
        state.log(f"replicas could not be compared after step {event.step}: {error}", "warning")
        return
    result = compare(tables)
    for worker, table in tables.items():
        names = [
            name
            for name in result.by_design
            if name in table and table[name].kind is not ReplicaKind.PER_RANK
        ]
        if names:
            state.actions.append(KeepPerRank(worker=worker, names=tuple(names)))
    if result.corrupted:
        advance_published(state, event.worker, event.step - 1)
        _diverged(state, event.step, result.corrupted, tuple(tables), result.outvoted, now_s)


def _diverged(
    state: JobState,
    step: int,
    names: Sequence[str],
    compared: Sequence[int],
    outvoted: Sequence[int],
    now_s: float,
) -> None:
    if state.protection.divergence:
        return  # copies made since then would fake a majority
    victims = [one for one in outvoted if state.is_member(one) and state.members.workers[one].active]
    if outvoted and not victims:
        return
    what, ranks = list_names(names), _ranks(state, victims or compared)
    if obstacle := _why_not_rebuild(state, step, victims):
        state.protection.divergence = text = (
            f"replicas differ in {what} after step {step} (ranks {numbers(ranks)}): silent data corruption, or "
            f"the script updates them differently on each rank; {obstacle}"
        )
        state.protection.replicas.mark_differing(ranks)
        state.persist("note", {"about": ABOUT, **state.protection.replicas.body()})
        state.persist("note", {"about": "fingerprint", "text": text, "step": step, "ranks": ranks})
        state.log(with_outcome(state, f"protection off: {text}. Training continues"), "error")
        return
    state.persist("note", {"about": "corruption", "names": what, "step": step, "ranks": ranks})
    state.protection.comparisons.rebuilt.update(dict.fromkeys(ranks, step))
    text = f"has silent data corruption ({what} differed from the majority of its replicas after step {step})"
    for victim in victims:
        if state.phase is not JobPhase.OVER:
            count_slot_failure(state, state.members.workers[victim], now_s, conclusive=True)
            member_lost(state, state.members.workers[victim], "hardware", text, now_s, None)
            state.kill(victim, "silent data corruption")
    if state.incident is not None:
        state.incident.mark_inexact(f"a rank trained with corrupted {what} before it was rebuilt")


def _why_not_rebuild(state: JobState, step: int, victims: Sequence[int]) -> str | None:
    if not victims:
        return "there is no majority to rebuild from"
    if state.phase.is_past_training:
        return "the job is ending"
    rebuilt = state.protection.comparisons.rebuilt
    if any(rank in rebuilt and step - rebuilt[rank] < RELAPSE_STEPS for rank in _ranks(state, victims)):
        return "the difference returned after a rebuild"
    return why_unrecoverable(state, victims)


def _ranks(state: JobState, workers: Iterable[int]) -> list[int]:
    return sorted({state.member_ranks[worker] for worker in workers if worker in state.member_ranks})
