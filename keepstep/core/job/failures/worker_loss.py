"""Handle a worker that has exited or was declared lost. Replacements are chosen in `decisions`."""

from __future__ import annotations

import signal
from dataclasses import replace

from keepstep.core.causes import KilledBy
from keepstep.core.job.checkpointing.last_save import save_first
from keepstep.core.job.launch.first_start import before_init, runs_unprotected
from keepstep.core.job.observe_mode import victim_of
from keepstep.core.job.protection.self_checks import why_unrecoverable
from keepstep.core.job.restarts_in_place import (
    exited_to_restart,
    is_warming_up,
    replacement_warmup_failed,
    reserve_own_slot,
)
from keepstep.core.job.scheduling.node_groups import count_slot_failure
from keepstep.core.job.scheduling.spare_checks import (
    exited_after_failed_test,
    exited_during_warmup,
    hot_spare_warmup_failed,
    rank_was_read,
)
from keepstep.core.job.waiting import refill_later
from keepstep.core.process_status import blame_for_exit, exit_code_of
from keepstep.core.state.checkpoints import LastSave
from keepstep.core.state.incident import Victim
from keepstep.core.state.incident_text import plain_reason
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase, PendingExit
from keepstep.core.state.membership import Worker, WorkerStage
from keepstep.core.state.recovery import FailureReport
from keepstep.exit_codes import (
    EXIT_CHECK_FAILED,
    EXIT_GPU_BUSY,
    EXIT_OUTDATED,
    EXIT_PEER_LOST,
    EXIT_RANK_READ,
    EXIT_RESTART_IN_PLACE,
    EXIT_SANDBOX_REMOVED,
    EXIT_USAGE,
    EXIT_WARM_UP_STOPPED,
)

# Signals that a process causes itself.
_CRASHES = (signal.SIGSEGV, signal.SIGABRT, signal.SIGILL, signal.SIGFPE)
# Why a spare makes way for a new one, by its exit code. That is no start failure.
_RENEWALS: dict[int | None, str] = {
    EXIT_SANDBOX_REMOVED: "something has removed its temporary files",
    EXIT_OUTDATED: "it has read another version of a file than the ranks",
    EXIT_WARM_UP_STOPPED: "its early warm-up needed a service, a port or too much memory",
}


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
    before, refusal = worker.stage, state.recovery.announced_exits.pop(worker.number, None)
    worker.stage, worker.status = WorkerStage.EXITED if gone else WorkerStage.ENDING, status
    if gone:
        state.recovery.last_exit_s[worker.node, worker.slot] = now_s
    if state.lifecycle.finishing or state.lifecycle.pending_exit:
        return
    if before in (WorkerStage.ENDING, WorkerStage.RUNNING) and not state.is_member(worker.number):
        if not state.lifecycle.restarting:
            refill_later(state, now_s)
    elif before is WorkerStage.ENDING:
        pass  # already declared lost, so its rank is being handled
    elif state.is_member(worker.number):
        if status in (EXIT_SANDBOX_REMOVED, EXIT_WARM_UP_STOPPED) and is_warming_up(state, worker.number):
            # A new process will not fail so. After a cleanup, other spares would, and use up the rank's attempts.
            state.log(f"{state.name(worker.number)} starts again, because {_RENEWALS[status]}")
            reserve_own_slot(state, worker, now_s)
        elif status == EXIT_GPU_BUSY:
            # If the GPU has really stopped, a replacement on it would stall too.
            count_slot_failure(state, worker, now_s, conclusive=True, proven=False)
            text = "has exited, because its GPU was still busy after NCCL was aborted"
            member_lost(state, worker, "suspicion", text, now_s, first_evidence_s, kind=text)
        elif (
            status is not None
            and (status >= 0 or -status in _CRASHES)
            and is_warming_up(state, worker.number)
        ):
            replacement_warmup_failed(state, worker, text, now_s)
        elif refusal is not None and status is not None and status >= 0:
            _script_exited(state, worker, status, refusal, now_s)
        elif status == EXIT_PEER_LOST and state.config.observe:
            _exited_after_peer_loss(state, worker, now_s)
        elif status == EXIT_RESTART_IN_PLACE or (
            state.transparent and worker.number in state.recovery.in_place
        ):
            exited_to_restart(state, worker, now_s)
        elif status == EXIT_CHECK_FAILED and state.script_restarts.is_checking:
            # The failure that has caused this restart may have given no sign of a broken GPU.
            count_slot_failure(state, worker, now_s, conclusive=True)
            member_lost(state, worker, "hardware", "failed the check of its device", now_s, first_evidence_s)
        elif status != 0:
            lost_peer = status == EXIT_PEER_LOST
            member_lost(state, worker, cause, text, now_s, first_evidence_s, may_follow_peer=lost_peer)
        elif not worker.finished and not state.transparent:
            state.log(f"{state.name(worker.number)} exited early with status 0", "warning")
    else:
        _spare_lost(state, worker, before, status, text, now_s)


def _script_exited(state: JobState, worker: Worker, status: int, refusal: str, now_s: float) -> None:
    """Handle a deliberate exit. A non-zero status ends the job; status 0 does if the other ranks exit too."""
    name = state.name(worker.number)
    if status:
        reason = f"the script exited with code {status} in {name} at step {worker.step}"
        until_s = now_s + state.config.exit_wait_s
        state.lifecycle.begin_ending(PendingExit(exit_code=status, reason=reason, until_s=until_s, by="exit"))
    elif refusal:
        state.end_or_resize(EXIT_USAGE, refusal, now_s, by="usage")
    elif state.recovery.failure_report is not None:
        state.recovery.failure_report.until_s = now_s + state.config.report_grace_s


def report_wait_s(state: JobState) -> float:
    """Return how long to wait for a death or an announced exit that would explain a failure report."""
    return state.config.exit_wait_s if state.recovery.announced_exits else state.config.report_grace_s


def _exited_after_peer_loss(state: JobState, worker: Worker, now_s: float) -> None:
    """Handle a worker that exited because its collectives failed, which means another worker is the cause."""
    state.log(f"{state.name(worker.number)} exited because its collectives failed", "warning")
    if state.recovery.failure_report is None:
        until_s = now_s + report_wait_s(state)
        reason = "it exited because its collectives failed"
        state.recovery.failure_report = FailureReport(
            worker=worker.number, reason=reason, failed_s=now_s, seen_s=now_s, until_s=until_s
        )


def _spare_lost(
    state: JobState, worker: Worker, before: WorkerStage, status: int | None, text: str, now_s: float
) -> None:
    who = f"worker {worker.number} (slot {worker.slot} of {worker.node})"
    log = f"logs/worker-{worker.number}.stderr in the run directory"
    if before is WorkerStage.STARTING and exited_after_failed_test(worker):
        state.log(f"spare {who} failed its self-test and exited: see {log}", "warning")
        refill_later(state, now_s)
        return
    if state.transparent and status == EXIT_RANK_READ and worker.number not in state.members.launch.ranks:
        state.log(
            f"spare {who} cannot run the script without a rank, so the next one waits earlier: see {log}"
        )
        refill_later(state, now_s)
        return
    if state.transparent and status in _RENEWALS and worker.number not in state.members.launch.ranks:
        state.log(f"spare {who} is replaced, because {_RENEWALS[status]}")
        refill_later(state, now_s)
        return
    if before is WorkerStage.IDLE and status == EXIT_RANK_READ:
        rank_was_read(state)
        refill_later(state, now_s)
        return
    if status == 0 and before_init(state):
        state.members.launch.script_ended_without_init()
    if runs_unprotected(state) or (state.transparent and worker.number in state.members.launch.ranks):
        return  # see `first_start.supervise`
    if worker.node not in state.members.slots:
        pass  # its node is lost, which says nothing about whether workers can start
    elif before is WorkerStage.STARTING:
        state.restarts.count_start_failure()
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
                by=blame_for_exit(status, worker.machine_error, is_starting=True),
            )
        elif state.lifecycle.restarting and state.restarts.start_failures >= state.config.start_failure_limit:
            reason = f"{who} {text} while starting ({state.restarts.start_failures} start failures in a row)"
            state.end_or_resize(code or 1, reason, now_s)
    elif exited_during_warmup(worker) and not state.transparent:
        hot_spare_warmup_failed(state)
    if state.phase is not JobPhase.OVER:
        what = "while starting" if before is WorkerStage.STARTING else "while idle"
        hint = f": see {log}" if state.transparent and before is WorkerStage.STARTING else ""
        state.log(f"spare worker {worker.number} {text} {what}; no rank is affected{hint}", "warning")
        refill_later(state, now_s)


def member_lost(
    state: JobState,
    worker: Worker,
    cause: str,
    text: str,
    now_s: float,
    first_evidence_s: float | None,
    kind: str | None = None,
    *,
    decision: int | None = None,
    may_follow_peer: bool = False,
) -> None:
    """Open or extend the incident for a rank that lost its worker. `recovery.rules` picks the replacement.

    `kind` identifies a failure that the script may have caused, to notice if it repeats. A death's `text` does too.
    `decision` is the number of the policy's decision to kill the worker.
    """
    newest = state.newest
    assert newest is not None
    # A replacement that was lost before its state arrived has no step yet, so use the published one.
    worker.step = max(worker.step, state.progress.published)
    rank = newest.rank_of(worker.number)
    assert rank is not None
    reason = f"{state.name(worker.number)} {text} at step {worker.step} (generation {newest.number})"
    if first_evidence_s is None and state.recovery.failure_report is not None:
        first_evidence_s = state.recovery.failure_report.failed_s
    lost_s = now_s if first_evidence_s is None else min(first_evidence_s, now_s)
    victim = replace(victim_of(state, worker, cause, reason, lost_s), may_follow_peer=may_follow_peer)
    if decision is not None:
        victim = replace(victim, killed_by=KilledBy.POLICY, decision=decision)
    state.log(reason, "error", brief=plain_reason(reason))
    state.open_incident(cause, reason, now_s, first_evidence_s, victim)
    state.recovery.last_exit_code = exit_code_of(worker.status) or 1
    if state.recovery.gather_until_s is None:
        state.recovery.gather_until_s = now_s + state.config.gather_s
    if kind or cause in ("death", "hardware"):
        _count_repeated_failure(state, victim, kind or text, now_s)


def _count_repeated_failure(state: JobState, victim: Victim, kind: str, now_s: float) -> None:
    """Give up if the same failure keeps recurring at the same step, which indicates a script bug."""
    key = (victim.rank, victim.step, kind)
    state.recovery.same_failures[key] += 1
    if (count := state.recovery.same_failures[key]) < state.config.same_failure_limit:
        return
    why = f"the same failure occurred {count} times at this step, so the script is the likely cause"
    if not state.transparent:
        last = LastSave(exit_code=state.recovery.last_exit_code, reason=f"{victim.reason}: {why}")
        if (
            state.is_trying_size
            or why_unrecoverable(state, [victim.worker])
            or not save_first(state, last, now_s)
        ):
            state.end_or_resize(last.exit_code, last.reason, now_s)
        return
    assert state.incident is not None
    first = next(other for other in state.incident.victims if other.rank == victim.rank)
    # The script explains it only if it also happened to the worker that Keepstep had not restored.
    if is_warming_up(state, victim.worker) or (first.cause, first.status) != (victim.cause, victim.status):
        log = f"logs/worker-{victim.worker}.stderr in the run directory"
        why = f"rank {victim.rank} could not be replaced: {victim.reason} (see {log})"
    state.recovery.unrestorable = why
