"""Handle a worker that has exited or was declared lost. Replacements are chosen in `recovery.rules`.

A stopped worker that holds the only copy of a shard is not killed. It may be continued, for example after a
user has inspected the job or a machine was suspended, and waiting only costs time.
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
    """Handle a worker's exit according to its role. Its slot stays occupied until `gone` is True."""
    before, refusal = worker.standing, state.own_ends.pop(worker.number, None)
    worker.standing, worker.status = Standing.EXITED if gone else Standing.ENDING, status
    if state.stopping is not None or state.ending is not None or state.finishing:
        return
    if before in (Standing.ENDING, Standing.PLAYING) and not state.is_member(worker.number):
        if not state.restarting:
            refill_later(state, now_s)
    elif before is Standing.ENDING:
        pass  # already declared lost, so its rank is being handled
    elif state.is_member(worker.number):
        if refusal is not None and status is not None and status >= 0:
            _ended_itself(state, worker, status, refusal, now_s)
        elif status == EXIT_PEER_LOST and state.config.observe:
            _unwound(state, worker, now_s)
        elif status != 0:
            member_lost(state, worker, cause, text, now_s, first_evidence_s)
        elif not worker.finished:
            state.say(f"{state.name(worker.number)} exited early with status 0", "warning")
    else:
        _spare_lost(state, worker, before, status, text, now_s)


def _ended_itself(state: JobState, worker: Worker, status: int, refusal: str, now_s: float) -> None:
    """Handle a deliberate exit. A non-zero status ends the job; status 0 does if the other ranks exit too."""
    name = state.name(worker.number)
    if status:
        reason = f"the script exited with code {status} in {name} at step {worker.step}"
        until_s = now_s + state.config.exit_wait_s
        state.ending = Ending(exit_code=status, reason=reason, until_s=until_s, by="script")
    elif refusal:
        state.end(EXIT_USAGE, refusal, now_s, by="usage")
    else:
        state.say(f"{name} exited early with status 0", "warning")
        if state.complaint is not None:
            state.complaint.until_s = now_s + state.config.complaint_grace_s


def complaint_wait_s(state: JobState) -> float:
    """Return how long to wait for a death or an announced exit that would explain a failure report."""
    return state.config.exit_wait_s if state.own_ends else state.config.complaint_grace_s


def _unwound(state: JobState, worker: Worker, now_s: float) -> None:
    """Handle a worker that exited because its collectives failed, which means another worker is the cause."""
    state.say(f"{state.name(worker.number)} exited because its collectives failed", "warning")
    if state.complaint is None:
        until_s = now_s + complaint_wait_s(state)
        reason = "it exited because its collectives failed"
        state.complaint = Complaint(
            worker=worker.number, reason=reason, failed_s=now_s, seen_s=now_s, until_s=until_s
        )


def _spare_lost(
    state: JobState, worker: Worker, before: Standing, status: int | None, text: str, now_s: float
) -> None:
    who = f"worker {worker.number} (slot {worker.slot} of {worker.node})"
    log = f"logs/worker-{worker.number}.stderr in the run directory"
    if before is Standing.STARTING and ended_unfit(worker):
        state.say(f"spare {who} failed its self-test and exited: see {log}", "warning")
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
                f"{who} exited without calling keepstep.init(): call it in place of dist.init_process_group"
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
            reason = f"{who} {text} while starting ({state.start_failures} start failures in a row)"
            state.end(code or 1, reason, now_s)
    elif ended_rehearsing(worker):
        rehearsal_failed(state)
    if state.over is None:
        what = "while starting" if before is Standing.STARTING else "while idle"
        state.say(f"spare worker {worker.number} {text} {what}; no rank is affected", "warning")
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
    """Open or extend the incident for a rank that lost its worker. `recovery.rules` picks the replacement."""
    newest = state.newest
    assert newest is not None
    # A replacement that was lost before its state arrived has no step yet, so use the published one.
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
    """End the job if the same failure keeps recurring at the same step, which indicates a script bug."""
    if cause not in ("death", "hardware"):
        return
    key = (rank, worker.step, kind)
    state.same_failures[key] += 1
    if state.same_failures[key] >= state.config.same_failure_limit:
        count = state.same_failures[key]
        state.end(
            state.last_exit_code,
            f"{reason}: the same failure occurred {count} times at this step, so the script is the "
            "likely cause",
            now_s,
        )


def is_waited_for(state: JobState, event: WorkerSuspected, now_s: float) -> bool:
    """Return whether to spare a stopped worker that holds a shard's last copy, for up to `spare_timeout_s`.

    Its agent repeats the report, so the decision is made again periodically.
    """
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
            f"{state.name(event.worker)} is stopped and holds the only copy of its state: waiting for "
            f"it to continue{process}, for at most {limit_s:.0f} s",
            "warning",
        )
    return True


def _holds_the_last_copy(state: JobState, number: int) -> bool:
    """Return whether no other worker is known to hold this shard. A replacement counts once it has its state."""
    rank = state.rank_of(number)
    if state.newest is None or rank is None or rank not in state.shards or not _has_state(state, number):
        return False
    newest, ranks = state.newest, [rank, *state.twins_of(rank)]
    twins = [newest.ranks[twin] for twin in ranks[1:]]
    twins += [newest.donors[twin] for twin in ranks if twin in newest.donors]  # migration sources
    return not any(
        twin not in state.awaited and state.members.workers[twin].useful and _has_state(state, twin)
        for twin in twins
    )


def _has_state(state: JobState, number: int) -> bool:
    incident = state.incident
    if incident is None or number not in incident.replacements.values():
        return True
    return any(worker == number for _, worker in incident.received)
