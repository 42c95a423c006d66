"""Run low-priority backfill jobs on idle slots, and evict them when a rank needs the slot.

While training is healthy, `advance_backfill` starts queued jobs in priority order on slots without a rank. A spare
on such a slot cannot take a rank until `reclaim` has evicted the job (lowest priority and newest first) and
the agent reports that its processes have exited. Evicted jobs are requeued.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from keepstep.core.actions import StartBackfill, StopBackfill
from keepstep.core.events import BackfillAdded, BackfillEnded, BackfillRemoved
from keepstep.core.process_status import describe_status
from keepstep.core.state.job_state import JobState
from keepstep.core.state.scheduling.backfill import MAX_QUEUED, BackfillJob, BackfillStage
from keepstep.escaping import for_terminal


def why_reject_backfill(state: JobState, event: BackfillAdded | BackfillRemoved) -> str | None:
    """Return why a backfill request would be rejected, or None."""
    if state.phase.is_past_training:
        return "the job is ending and no longer accepts backfill requests"
    if isinstance(event, BackfillAdded):
        if state.config.observe:
            return "backfill jobs cannot run in observe mode"
        if len(state.fill.queued()) >= MAX_QUEUED:
            return f"the queue is full: {MAX_QUEUED} backfill jobs are waiting"
        return None
    job = state.fill.jobs.get(event.fill)
    if job is None:
        return f"there is no backfill job {event.fill}"
    if job.removed or not (job.on_slot or job.stage is BackfillStage.QUEUED):
        return f"backfill job {event.fill} is already {'being removed' if job.on_slot else job.stage.value}"
    return None


def backfill_added(state: JobState, event: BackfillAdded) -> None:
    if why_reject_backfill(state, event) is not None:
        return
    job = BackfillJob(
        number=state.fill.next_number,
        command=tuple(event.command),
        directory=event.directory,
        priority=event.priority,
        by=event.by,
    )
    _persist(state, job)
    state.log(f"backfill job {job.number} is queued: {for_terminal(' '.join(job.command)[:200])}")


def backfill_removed(state: JobState, event: BackfillRemoved) -> None:
    if why_reject_backfill(state, event) is not None:
        return
    job = state.fill.jobs[event.fill]
    job.removed = True
    if job.stage is BackfillStage.QUEUED:
        job.stage = BackfillStage.REMOVED
        _persist(state, job)
        state.log(f"backfill job {job.number} was removed")
    else:
        _evict(state, job, "it was removed")


def backfill_ended(state: JobState, event: BackfillEnded) -> None:
    """Handle the end of a run. An evicted job is requeued regardless of its exit status."""
    job = state.fill.jobs.get(event.fill)
    if job is None or not job.on_slot or job.runs != event.run:
        return  # a duplicate, or the run was lost with its node
    where = f"slot {job.slot} of {job.node}"
    was_evicted = job.stage is BackfillStage.LEAVING
    job.status, job.detail = event.status, event.detail
    if was_evicted and job.removed:
        job.stage = BackfillStage.REMOVED
    elif was_evicted or (event.status is None and not event.detail):
        job.stage = BackfillStage.QUEUED
        job.evicted += was_evicted
    else:
        job.stage = BackfillStage.DONE if event.status == 0 else BackfillStage.FAILED
    _persist(state, job)
    how = event.detail or describe_status(event.status)
    left = f" within {event.waited_s:.2f} s" if was_evicted else ""
    after = ", requeued" if job.stage is BackfillStage.QUEUED else ""
    level = "warning" if job.stage is BackfillStage.FAILED else "info"
    state.log(f"backfill job {job.number} has left {where}{left} ({how}){after}", level)


def reconcile_backfill(state: JobState, node: str, known: Mapping[int, int]) -> None:
    """Reconcile backfill jobs with the runs that an agent reports. `known` is empty for a lost agent.

    Runs that the agent no longer has are requeued, and runs that the controller has written off are stopped.
    """
    for job in list(state.fill.jobs.values()):
        if job.on_slot and job.node == node:
            if known.get(job.number) != job.runs:
                job.stage = BackfillStage.REMOVED if job.removed else BackfillStage.QUEUED
                job.status, job.detail = None, "its node's agent is gone"
                _persist(state, job)
                state.log(
                    f"backfill job {job.number} was lost with the agent of {node} and is now "
                    f"{job.stage.value}"
                )
            elif job.stage is BackfillStage.LEAVING:
                state.actions.append(StopBackfill(fill=job.number, run=job.runs, node=node))
    for number, run in known.items():
        own = state.fill.jobs.get(number)
        if own is None or not own.on_slot or (own.node, own.runs) != (node, run):
            state.actions.append(StopBackfill(fill=number, run=run, node=node))


def advance_backfill(state: JobState) -> None:
    """Start queued jobs on idle slots, and evict jobs from draining nodes."""
    if state.incident is not None or not state.progress.setup_over or not state.fill.jobs:
        return
    for job in list(state.fill.by_slot.values()):
        if job.node in state.moves.draining:
            _evict(state, job, f"node {job.node} is drained")
    waiting = state.fill.queued()
    if not waiting:
        return
    for job, (node, slot) in zip(waiting, _idle_slots(state), strict=False):
        job.stage, job.node, job.slot, job.status, job.detail = BackfillStage.RUNNING, node, slot, None, ""
        job.runs += 1
        _persist(state, job)
        again = f", run {job.runs}" if job.runs > 1 else ""
        state.log(f"backfill job {job.number} starts on slot {slot} of {node}{again}")
        state.actions.append(
            StartBackfill(
                fill=job.number,
                run=job.runs,
                node=node,
                slot=slot,
                command=job.command,
                directory=job.directory,
                resume=job.runs > 1,
            )
        )


def reclaim(state: JobState, wanted: int, why: str, node: str = "") -> list[BackfillJob]:
    """Evict backfill jobs from up to `wanted` slots that have an idle spare, on `node` if given.

    Returns the jobs to wait for, including those that were already being evicted.
    """
    idle = {(spare.node, spare.slot) for spare in state.backfill_blocked_spares()}
    jobs = [job for place, job in state.fill.by_slot.items() if place in idle and node in ("", job.node)]
    jobs.sort(key=lambda job: (job.stage is not BackfillStage.LEAVING, job.priority, -job.number))
    for job in jobs[:wanted]:
        _evict(state, job, why)
    return jobs[:wanted]


def reclaim_slot(state: JobState, node: str, slot: int, why: str) -> None:
    """Evict the backfill job, if any, from a slot whose worker is about to take a rank."""
    job = state.fill.by_slot.get((node, slot))
    if job is not None:
        _evict(state, job, why)


def reclaim_all(state: JobState, why: str) -> None:
    for job in list(state.fill.by_slot.values()):
        _evict(state, job, why)


def describe_evictions(jobs: Collection[BackfillJob]) -> str:
    """Describe the evictions that are being waited for."""
    places = ", ".join(f"backfill job {job.number} to leave slot {job.slot} of {job.node}" for job in jobs)
    return places


def _evict(state: JobState, job: BackfillJob, why: str) -> None:
    if job.stage is not BackfillStage.RUNNING:
        return
    job.stage = BackfillStage.LEAVING
    _persist(state, job)
    state.log(f"evicting backfill job {job.number} from slot {job.slot} of {job.node}: {why}")
    state.actions.append(StopBackfill(fill=job.number, run=job.runs, node=job.node))


def _idle_slots(state: JobState) -> list[tuple[str, int]]:
    """Return the slots available for backfill: free ones first, then those of spares, best spare last."""
    claimed = state.claimed_spares()
    spares = [spare for spare in reversed(state.spares()) if spare.number not in claimed]
    for spare in spares:
        state.stand_by(spare)  # it would not be told to warm up once its slot is in use
    # While spares are missing, leave free slots for them to start on.
    wanted = state.config.world_size + state.config.spares
    free = state.free_slots() if state.members.active_count() >= wanted else []
    places = [*free, *((spare.node, spare.slot) for spare in spares)]
    return [place for place in places if place not in state.fill.by_slot]


def _persist(state: JobState, job: BackfillJob) -> None:
    state.fill.keep(job)
    state.persist("note", {"about": "fill", **job.body()})
