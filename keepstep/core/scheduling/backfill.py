"""Fill jobs: slots of idle spares run low-priority commands, and are given back before a rank needs them.

While training goes on, the queue is put onto slots without a rank, the highest priority first. A spare on a
borrowed slot is no candidate for a rank; who needs it has the fill job evicted (the lowest priority and the
youngest first), and it becomes one when its agent says that no process is left. An evicted job goes back to
the queue. `pursue_fill` runs when nothing fails; `reclaim` is called by whoever lacks a spare.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from keepstep.core.actions import StartBackfill, StopBackfill
from keepstep.core.events import BackfillAdded, BackfillEnded, BackfillRemoved
from keepstep.core.process_status import say_status
from keepstep.core.state.backfill import MOST_WAITING, FillJob, FillStage
from keepstep.core.state.job_state import JobState


def fill_refusal(state: JobState, event: BackfillAdded | BackfillRemoved) -> str | None:
    """Why a request about fill jobs cannot be met; None when it can."""
    if state.over is not None or state.ending is not None or state.stopping is not None or state.finishing:
        return "the job is ending: it takes no fill jobs any more"
    if isinstance(event, BackfillAdded):
        if state.config.observe:
            return "the job runs in observe mode, in which nothing is started for it"
        if len(state.fill.queued()) >= MOST_WAITING:
            return f"{MOST_WAITING} fill jobs wait already"
        return None
    job = state.fill.jobs.get(event.fill)
    if job is None:
        return f"there is no fill job {event.fill}"
    if job.removed or not (job.on_slot or job.stage is FillStage.QUEUED):
        return f"fill job {event.fill} is {'being removed' if job.on_slot else job.stage.value} already"
    return None


def fill_added(state: JobState, event: BackfillAdded) -> None:
    if fill_refusal(state, event) is not None:
        return
    job = FillJob(
        number=state.fill.next_number,
        command=tuple(event.command),
        directory=event.directory,
        priority=event.priority,
        by=event.by,
    )
    _note(state, job)
    state.say(f"fill job {job.number} is queued: {' '.join(job.command)[:200]}")


def fill_removed(state: JobState, event: BackfillRemoved, now_s: float) -> None:
    if fill_refusal(state, event) is not None:
        return
    job = state.fill.jobs[event.fill]
    job.removed = True
    if job.stage is FillStage.QUEUED:
        job.stage = FillStage.REMOVED
        _note(state, job)
        state.say(f"fill job {job.number} is removed")
    else:
        _evict(state, job, "it was removed", now_s)


def fill_ended(state: JobState, event: BackfillEnded) -> None:
    """Nothing of this run is left. Who was told to leave comes back, whatever its status; others are over."""
    job = state.fill.jobs.get(event.fill)
    if job is None or not job.on_slot or job.runs != event.run:
        return  # told twice, or given up with its node
    where = f"slot {job.slot} of {job.node}"
    told_to_leave = job.stage is FillStage.LEAVING
    job.status, job.detail = event.status, event.detail
    if told_to_leave and job.removed:
        job.stage = FillStage.REMOVED
    elif told_to_leave or (event.status is None and not event.detail):
        job.stage = FillStage.QUEUED
        job.evicted += told_to_leave
    else:
        job.stage = FillStage.DONE if event.status == 0 else FillStage.FAILED
    _note(state, job)
    how = event.detail or say_status(event.status)
    left = f" within {event.waited_s:.2f} s" if told_to_leave else ""
    after = ", it is queued again" if job.stage is FillStage.QUEUED else ""
    level = "warning" if job.stage is FillStage.FAILED else "info"
    state.say(f"fill job {job.number} has left {where}{left} ({how}){after}", level)


def fills_known(state: JobState, node: str, known: Mapping[int, int]) -> None:
    """An agent came back with these runs, or is gone (`known` is empty).

    What it does not know any more is queued again; what it was given up for meanwhile has to leave.
    """
    for job in list(state.fill.jobs.values()):
        if job.on_slot and job.node == node:
            if known.get(job.number) != job.runs:
                job.stage = FillStage.REMOVED if job.removed else FillStage.QUEUED
                job.status, job.detail = None, "its node's agent is gone"
                _note(state, job)
                state.say(
                    f"fill job {job.number} was lost with the agent of {node}, it is {job.stage.value} again"
                )
            elif job.stage is FillStage.LEAVING:
                state.actions.append(StopBackfill(fill=job.number, run=job.runs, node=node))
    for number, run in known.items():
        own = state.fill.jobs.get(number)
        if own is None or not own.on_slot or (own.node, own.runs) != (node, run):
            state.actions.append(StopBackfill(fill=number, run=run, node=node))


def pursue_fill(state: JobState, now_s: float) -> None:
    """Put the queue onto slots that no rank needs now."""
    if state.incident is not None or not state.setup_over or not state.fill.jobs:
        return
    for job in list(state.fill.borrowed.values()):
        if job.node in state.moves.draining:
            _evict(state, job, f"node {job.node} is drained", now_s)
    waiting = state.fill.queued()
    if not waiting:
        return
    for job, (node, slot) in zip(waiting, _idle_slots(state), strict=False):
        job.stage, job.node, job.slot, job.status, job.detail = FillStage.RUNNING, node, slot, None, ""
        job.runs += 1
        _note(state, job)
        again = f", run {job.runs}" if job.runs > 1 else ""
        state.say(f"fill job {job.number} starts on slot {slot} of {node}{again}")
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


def reclaim(state: JobState, wanted: int, why: str, now_s: float, node: str = "") -> list[FillJob]:
    """Have up to `wanted` slots with a parked spare given back; on `node` only, where one is named.

    Returns the fill jobs that are leaving them, earlier orders included; whoever lacks a spare waits for these.
    """
    parked = {(spare.node, spare.slot) for spare in state.borrowed_spares()}
    jobs = [job for place, job in state.fill.borrowed.items() if place in parked and node in ("", job.node)]
    jobs.sort(key=lambda job: (job.stage is not FillStage.LEAVING, job.priority, -job.number))
    for job in jobs[:wanted]:
        _evict(state, job, why, now_s)
    return jobs[:wanted]


def reclaim_slot(state: JobState, node: str, slot: int, why: str, now_s: float) -> None:
    """A worker is started there and will play a rank as soon as it can: its fill job leaves meanwhile."""
    job = state.fill.borrowed.get((node, slot))
    if job is not None:
        _evict(state, job, why, now_s)


def reclaim_all(state: JobState, why: str, now_s: float) -> None:
    for job in list(state.fill.borrowed.values()):
        _evict(state, job, why, now_s)


def say_leaving(jobs: Collection[FillJob]) -> str:
    """What is waited for, in words."""
    places = ", ".join(f"fill job {job.number} to leave slot {job.slot} of {job.node}" for job in jobs)
    return places


def _evict(state: JobState, job: FillJob, why: str, now_s: float) -> None:
    if job.stage is not FillStage.RUNNING:
        return
    job.stage, job.leaving_since_s = FillStage.LEAVING, now_s
    _note(state, job)
    state.say(f"fill job {job.number} must leave slot {job.slot} of {job.node}: {why}")
    state.actions.append(StopBackfill(fill=job.number, run=job.runs, node=job.node))


def _idle_slots(state: JobState) -> list[tuple[str, int]]:
    """Slots without a rank and without a fill job: free ones first, then those of spares, the best spare last."""
    claimed = state.moves.targets()
    spares = [spare for spare in reversed(state.spares()) if spare.number not in claimed]
    for spare in spares:
        state.stand_by(spare)  # nobody tells it any more once its slot is borrowed
    # A free slot is about to get a spare while spares are missing: it waits for that one.
    wanted = state.config.world_size + state.config.spares
    free = state.free_slots() if state.members.useful_count() >= wanted else []
    places = [*free, *((spare.node, spare.slot) for spare in spares)]
    return [place for place in places if place not in state.fill.borrowed]


def _note(state: JobState, job: FillJob) -> None:
    state.fill.keep(job)
    state.persist("note", {"about": "fill", **job.body()})
