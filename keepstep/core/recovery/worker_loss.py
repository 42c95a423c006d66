"""A process is gone or given up: what that means depends on what it was. It decides no successor.

A stopped process may be continued, and what it holds with it: the only living copy of a shard is waited for.

Somebody stops a whole job to look at it, or a machine is suspended. What would be lost by patience is time alone.
"""

from __future__ import annotations

from keepstep.core.detection.hangs import STOPPED
from keepstep.core.events import WorkerSuspected
from keepstep.core.job.first_start import before_init, runs_unprotected
from keepstep.core.job.observe_mode import victim_of
from keepstep.core.process_status import exit_code_of
from keepstep.core.recovery.waiting import refill_later
from keepstep.core.scheduling.spare_checks import (
    ended_rehearsing,
    ended_unfit,
    rank_was_read,
    rehearsal_failed,
)
from keepstep.core.state.job_state import Complaint, Ending, JobState
from keepstep.core.state.membership import Standing, Worker
from keepstep.exit_codes import EXIT_PEER_LOST, EXIT_RANK_READ, EXIT_USAGE


def process_lost(
    state: JobState,
    worker: Worker,
    status: int | None,
    text: str,
    now_s: float,
    cause: str,
    first_evidence_s: float | None = None,
    *,
    gone: bool = True,
) -> None:
    """A process has ended; what that means depends on what it was. Until it is `gone` its slot is taken."""
    before, refusal = worker.standing, state.own_ends.pop(worker.number, None)
    worker.standing, worker.status = Standing.EXITED if gone else Standing.ENDING, status
    if state.stopping is not None or state.ending is not None or state.finishing:
        return
    if before in (Standing.ENDING, Standing.PLAYING) and not state.is_member(worker.number):
        if not state.restarting:
            refill_later(state, now_s)
    elif before is Standing.ENDING:
        pass  # a member that was given up: its rank is already looked after
    elif state.is_member(worker.number):
        if refusal is not None and status is not None and status >= 0:
            _ended_itself(state, worker, status, refusal, now_s)
        elif status == EXIT_PEER_LOST and state.config.observe:
            _unwound(state, worker, now_s)
        elif status != 0:
            member_lost(state, worker, cause, text, now_s, first_evidence_s)
        elif not worker.finished:
            state.say(f"{state.name(worker.number)} ended by itself with status 0", "warning")
    else:
        _spare_lost(state, worker, before, status, text, now_s)


def _ended_itself(state: JobState, worker: Worker, status: int, refusal: str, now_s: float) -> None:
    """The script's own decision. With a status the job ends; without one, if the other ranks decide the same."""
    name = state.name(worker.number)
    if status:
        reason = f"the script ended itself in {name} at step {worker.step}, with code {status}"
        until_s = now_s + state.config.exit_wait_s
        state.ending = Ending(exit_code=status, reason=reason, until_s=until_s, by="script")
    elif refusal:
        state.end(EXIT_USAGE, refusal, now_s, by="usage")
    else:
        state.say(f"{name} ended by itself with status 0", "warning")
        if state.complaint is not None:
            state.complaint.until_s = now_s + state.config.complaint_grace_s


def complaint_wait_s(state: JobState) -> float:
    """How long something may still explain a failed collective: a death, or an exit that has been announced."""
    return state.config.exit_wait_s if state.own_ends else state.config.complaint_grace_s


def _unwound(state: JobState, worker: Worker, now_s: float) -> None:
    """Its collectives failed and, as without Keepstep, it ended with them: some other worker is the cause."""
    state.say(f"{state.name(worker.number)} ended because its collectives failed", "warning")
    if state.complaint is None:
        until_s = now_s + complaint_wait_s(state)
        reason = "its collectives failed, and it ended"
        state.complaint = Complaint(
            worker=worker.number, reason=reason, failed_s=now_s, seen_s=now_s, until_s=until_s
        )


def _spare_lost(
    state: JobState, worker: Worker, before: Standing, status: int | None, text: str, now_s: float
) -> None:
    who = f"worker {worker.number} (slot {worker.slot} of {worker.node})"
    log = f"logs/worker-{worker.number}.stderr in the run directory"
    if before is Standing.STARTING and ended_unfit(worker):
        state.say(f"spare {who} failed its check and has ended: see {log}", "warning")
        refill_later(state, now_s)
        return
    if before is Standing.PARKED and status == EXIT_RANK_READ:
        rank_was_read(state)
        refill_later(state, now_s)
        return
    if status == 0 and before_init(state):
        state.members.launch.exited_without_init = True
    if runs_unprotected(state):
        return  # see `first_start.supervise`
    if before is Standing.STARTING:
        state.start_failures += 1
        code = exit_code_of(status)
        first = not state.generations
        if first and status == 0:
            reason = (
                f"{who} ended without calling keepstep.init(): call it in place of dist.init_process_group"
            )
            state.end(EXIT_USAGE, reason, now_s, by="usage")
        elif first and status is not None and status > 0:
            state.end(
                code,
                f"{who} {text} before it reached keepstep.init() (in place of dist.init_process_group): see {log}",
                now_s,
                by="script",
            )
        elif state.restarting and state.start_failures >= state.config.start_failure_limit:
            reason = f"{who} {text} while starting, the {state.start_failures}th in a row"
            state.end(code or 1, reason, now_s)
    elif ended_rehearsing(worker):
        rehearsal_failed(state)
    if state.over is None:
        what = "while starting" if before is Standing.STARTING else "while parked"
        state.say(f"spare worker {worker.number} {text} {what}; no rank is touched", "warning")
        refill_later(state, now_s)


def member_lost(
    state: JobState,
    worker: Worker,
    cause: str,
    text: str,
    now_s: float,
    first_evidence_s: float | None,
    kind: str | None = None,
) -> None:
    """A rank has lost its player: open (or widen) the incident; `recovery` finds the heir."""
    newest = state.newest
    assert newest is not None
    # Lost before its copy was complete it has come to no step; its rank stands where all ranks do.
    worker.step = max(worker.step, state.published)
    rank = newest.rank_of(worker.number)
    assert rank is not None
    reason = f"{state.name(worker.number)} {text} at step {worker.step} (generation {newest.number})"
    if first_evidence_s is None and state.complaint is not None:
        first_evidence_s = state.complaint.failed_s
    lost_s = now_s if first_evidence_s is None else min(first_evidence_s, now_s)
    victim = victim_of(state, worker, cause, reason, lost_s)
    state.say(reason, "error")
    state.open_incident(cause, reason, now_s, first_evidence_s, victim)
    state.last_exit_code = exit_code_of(worker.status) or 1
    if state.gather_until_s is None:
        state.gather_until_s = now_s + state.config.gather_s
    _note_repetition(state, rank, worker, kind or text, cause, reason, now_s)


def _note_repetition(
    state: JobState, rank: int, worker: Worker, kind: str, cause: str, reason: str, now_s: float
) -> None:
    """The same failure at the same step again and again is the script's own."""
    if cause not in ("death", "hardware"):
        return
    key = (rank, worker.step, kind)
    state.same_failures[key] += 1
    if state.same_failures[key] >= state.config.same_failure_limit:
        count = state.same_failures[key]
        state.end(
            state.last_exit_code,
            f"{reason}: the same failure at the same step for the {count}. time, so it is the script's own",
            now_s,
        )


def is_waited_for(state: JobState, event: WorkerSuspected, now_s: float) -> bool:
    """Whether a suspect is left alone: for as long as a rank waits for a spare, since its agent tells of it again and again."""
    if event.evidence.get("state") != STOPPED or not _holds_the_last_copy(state, event.worker):
        state.awaited.discard(event.worker)
        return False
    since_s = event.first_evidence_s
    limit_s = state.config.spare_timeout_s
    if since_s is not None and now_s - since_s >= limit_s:
        return False
    if event.worker not in state.awaited:
        state.awaited.add(event.worker)
        worker = state.members.workers[event.worker]
        process = f" (kill -CONT {worker.pid} on {worker.node})" if worker.pid else f" (on {worker.node})"
        state.say(
            f"{state.name(event.worker)} is stopped, and nobody else has its state: waiting for it to be "
            f"continued{process}, giving up after {limit_s:.0f} s",
            "warning",
        )
    return True


def _holds_the_last_copy(state: JobState, number: int) -> bool:
    """As far as shards are known. A replacement holds something once it has said that it received it."""
    rank = state.rank_of(number)
    if state.newest is None or rank is None or rank not in state.shards or not _has_state(state, number):
        return False
    newest, ranks = state.newest, [rank, *state.twins_of(rank)]
    twins = [newest.ranks[twin] for twin in ranks[1:]]
    twins += [newest.donors[twin] for twin in ranks if twin in newest.donors]  # who has given a rank away
    return not any(
        twin not in state.awaited and state.members.workers[twin].useful and _has_state(state, twin)
        for twin in twins
    )


def _has_state(state: JobState, number: int) -> bool:
    incident = state.incident
    if incident is None or number not in incident.replacements.values():
        return True
    return any(worker == number for _, worker in incident.received)
