"""Rules for survivors that restart in place, and for ranks that cannot be restored.

In transparent mode, a survivor that no longer holds what it would have to replay exits with `EXIT_RESTART_IN_PLACE`.
In both modes, so does one that is blocked in an NCCL launch,
and the controller kills one that holds up a recovery. None has failed, so it is no victim of the
incident, and its successor starts on its slot at no cost to the spares or the restart budget. If that is impossible,
its rank is replaced like any other.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from keepstep.core.causes import RecoveryFault
from keepstep.core.events import RestoreFailed
from keepstep.core.job.protection.copies import has_other_copy
from keepstep.core.job.protection.restart_budget import may_start_workers, renew_budget
from keepstep.core.job.protection.self_checks import why_unrecoverable
from keepstep.core.state.incident import MAX_REPEATED_ITEMS, RECOVERY_FAULTS, RESTORE_FAILURES, Incident
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Worker

MAX_REASON_CHARS = 2000
# Survivors exit one by one, and every rank works through each generation. So a larger job collects exits for longer.
GATHER_S_PER_RANK = 0.001


def can_restore(state: JobState, workers: Collection[int]) -> bool:
    """Return whether killing these members would cost no committed step."""
    if why_unrecoverable(state, list(workers)) or state.verification.why_unrestorable():
        return False
    return all(has_other_copy(state, number, workers) for number in workers)


def can_replace(state: JobState, count: int, now_s: float) -> bool:
    """Return whether the spares and the restart budget suffice for `count` ranks."""
    renew_budget(state, now_s)
    return may_start_workers(state, count - len(state.reserves()) - len(state.members.starting()))


def reserve_own_slot(state: JobState, worker: Worker, now_s: float) -> None:
    """Have the successor of a member start on its slot, once it has exited."""
    state.recovery.in_place[worker.number] = None
    if worker.alive:
        state.recovery.in_place_until_s = now_s + state.config.agent_wait_s
    state.persist("note", {"about": "in_place", "worker": worker.number, "successor": None})


def assign_successor(state: JobState, worker: Worker, successor: int) -> None:
    """Reserve a worker for the rank of a member that restarts."""
    state.recovery.in_place[worker.number] = successor
    state.persist("note", {"about": "in_place", "worker": worker.number, "successor": successor})


def kill_to_restart(state: JobState, worker: Worker, text: str, now_s: float) -> None:
    """Restart a member in place. `text` gives the reason, as a predicate of the worker."""
    _restart_in_place(state, worker, text, now_s)
    state.kill(worker.number, f"it {text}")


def exited_to_restart(state: JobState, worker: Worker, now_s: float) -> None:
    """Handle a member that exited to be restarted on its slot."""
    if worker.number in state.recovery.in_place:
        return  # an earlier controller has recorded it
    if not state.transparent:
        _restart_in_place(state, worker, "was blocked in an NCCL launch", now_s)
        return
    # The exit code does not tell which rule has decided this. The worker's own log does.
    incident = _restart_in_place(state, worker, "cannot continue in its process", now_s)
    shard = state.protection.shards.get(state.member_ranks[worker.number])
    # Before the vote, a worker exits only once an agent holds its tensors. After it, it may rely on a replica.
    # One that could not read its GPU leaves none. Its blocked replicas are then killed earlier, and the job rolls back.
    if incident.target is None and shard is not None:
        incident.stashed_by[shard] = worker.node


def _restart_in_place(state: JobState, worker: Worker, text: str, now_s: float) -> Incident:
    rank = state.member_ranks[worker.number]
    reason = f"{state.name(worker.number)} {text}"
    reserve_own_slot(state, worker, now_s)
    origin = " from its snapshot" if state.transparent else ""
    state.log(f"{reason}: it restarts{origin} on slot {worker.slot} of {worker.node}")
    # The death that caused this may be reported later, and then becomes the incident's cause.
    incident = state.incident or state.open_incident("complaint", reason, now_s, None, None)
    incident.restarted_in_place.append(rank)
    state.persist_incident_item("restarted_in_place", rank, len(incident.restarted_in_place))
    if state.recovery.gather_until_s is None:
        scaled_s = GATHER_S_PER_RANK * state.config.world_size
        state.recovery.gather_until_s = now_s + max(state.config.gather_s, scaled_s)
    count = incident.restarted_in_place.count(rank)
    # Each attempt during a storage outage may restart the survivors again.
    excused = 0 if state.outage is None else len(state.outage.workers)
    if count - excused > state.config.same_map_limit:
        state.recovery.unrestorable = f"rank {rank} was restarted {count - 1} times without resuming training"
    return incident


def successors_in_place(state: JobState, vacant: Sequence[int], now_s: float) -> dict[int, Worker]:
    """Return the worker that is reserved for each vacant rank that restarts in place, starting it if needed.

    That is still the killed worker while it exits.
    """
    assert state.newest is not None
    workers, avoided = state.members.workers, state.node_health.suspected | state.moves.draining.keys()
    free = set(state.free_slots())
    found = {}
    for rank in vacant:
        old = workers[state.newest.ranks[rank]]
        if old.number not in state.recovery.in_place or old.node in avoided:
            continue
        number = state.recovery.in_place[old.number]
        if number is None and (old.node, old.slot) in free:
            free.remove((old.node, old.slot))
            number = state.members.next_number
            assign_successor(state, old, number)
            state.start_worker(old.node, old.slot, f"rank {rank} restarts in place")
        if number in workers and workers[number].active:
            found[rank] = workers[number]
        elif old.alive and now_s < state.recovery.in_place_until_s:
            found[rank] = old
    return found


def restore_failed(state: JobState, event: RestoreFailed, now_s: float) -> None:
    """Give the rank to another worker, or note that no worker can restore it."""
    worker = state.members.workers.get(event.worker)
    if worker is None or state.phase.is_past_training:
        return
    # A new controller may learn of the exit first. No other worker may go on from that one's results.
    is_late = event.has_trained and state.is_member(event.worker) and event.fault not in state.recovery.faults
    if worker.active or is_late:
        state.kill(event.worker, f"it cannot restore rank {event.rank}")
        _count_failure(state, event, now_s)


def is_warming_up(state: JobState, worker: int) -> bool:
    """Return whether a member of a transparent job is a replacement that has not received its state."""
    incident = state.incident
    if not state.transparent or incident is None or worker not in incident.replacements.values():
        return False
    started = next(generation for generation in reversed(state.generations) if generation.fresh)
    return worker not in started.ranks and all(worker != other for _, other in incident.received)


def replacement_warmup_failed(state: JobState, worker: Worker, text: str, now_s: float) -> None:
    """Handle a replacement that crashed, or whose script failed or ended. That says nothing about the job's own script."""
    why = f"it {text} during its warm-up (see logs/worker-{worker.number}.stderr in the run directory)"
    failure = RestoreFailed(
        worker=worker.number, rank=state.member_ranks[worker.number], reason=why, retry=True
    )
    _count_failure(state, failure, now_s)


def _count_failure(state: JobState, event: RestoreFailed, now_s: float) -> None:
    rank = event.rank
    reason = f"worker {event.worker} cannot restore rank {rank}: {event.reason[:MAX_REASON_CHARS]}"
    member = state.is_member(event.worker)
    state.log(reason, "error" if member else "warning")
    if not member:
        return  # a migration target: its source is still training
    incident = state.incident or state.open_incident("complaint", reason, now_s, None, None)
    failures = [*incident.evidence.get(RESTORE_FAILURES, ()), {"rank": rank, "reason": reason}]
    incident.evidence[RESTORE_FAILURES] = failures
    tries = sum(failure["rank"] == rank for failure in failures)
    is_final = not event.retry or tries >= state.config.start_failure_limit
    fault = RecoveryFault.WARM_UP if event.retry else event.fault
    has_failed = is_final and (event.has_trained or not has_donor(state, rank))
    is_new_fault = has_failed and fault not in state.recovery.faults
    if is_new_fault:
        assert state.newest is not None
        state.recovery.unrestorable = reason
        state.recovery.faults.add(fault)
        faults = sorted(known.value for known in state.recovery.faults)
        incident.evidence[RECOVERY_FAULTS] = {
            "generation": state.newest.number,
            "faults": faults,
            "reason": reason,
        }
    # All ranks may fail alike. A restarted controller that misses some failures only grants further attempts.
    if is_new_fault or len(failures) <= MAX_REPEATED_ITEMS:
        state.persist("incident_phase", incident.body())


def has_donor(state: JobState, rank: int) -> bool:
    """Return whether the source of a migration still holds the rank's state."""
    assert state.newest is not None
    return any(
        held == rank and state.is_member(donor) and state.members.workers[donor].active
        for donor, held in state.newest.donors.items()
    )


def awaits_replacement(state: JobState, worker: int, now_s: float) -> bool:
    """Return whether a survivor is expected to be blocked, because a replacement has not caught up yet.

    A replacement repeats the script's setup and then the lost segment, which may hold a long evaluation.
    """
    incident = state.incident
    if not state.transparent or incident is None or incident.announced_s is None:
        return False
    new = set(incident.replacements.values())
    in_time = (
        now_s < max(incident.announced_s, state.rereadings.rank_progress_s) + state.config.setup_timeout_s
    )
    return in_time and worker not in new and not new <= state.progress.resumed
