"""End a job: on a stop request, a script error, a usage error, an early exit or the completion of training."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from keepstep.core.events import ScriptEnded, ScriptFailed, UsageRejected, WorkerFinished
from keepstep.core.job.checkpointing.last_save import save_before_ending
from keepstep.core.job.checkpointing.saving import is_committing
from keepstep.core.job.ending.early_exit import end_or_check_again
from keepstep.core.job.ending.step_mismatch import diagnose_truncation
from keepstep.core.job.failures.worker_loss import member_lost
from keepstep.core.job.missing_nodes import blame_missing_nodes
from keepstep.core.job.observe_mode import observe_hardware
from keepstep.core.job.progress import advance_published
from keepstep.core.job.protection.restart_budget import may_restart_all, needs_own_checkpoint
from keepstep.core.job.protection.self_checks import count_lost_steps, protection, why_unrecoverable
from keepstep.core.job.restarts_in_place import is_warming_up
from keepstep.core.job.scheduling.node_groups import count_slot_failure
from keepstep.core.job.scheduling.spare_checks import hot_spare_warmup_failed
from keepstep.core.job.startup import restart_all_ranks, try_another_size
from keepstep.core.process_status import describe_status, exit_code_of, is_contained_error, is_peer_error
from keepstep.core.state.incident import MAX_TRACEBACK_CHARS, SCRIPT_ERROR, TRACEBACK
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import FINISHED, PendingExit
from keepstep.core.state.membership import Worker, WorkerStage
from keepstep.core.text import error_line
from keepstep.exit_codes import EXIT_USAGE

DONE_PHASE = "DONE"  # the phase's name in the shared-memory segment
FINISH_HINT = " (pass that work to run.finish(), so that a replacement can redo it)"


def advance_shutdown(state: JobState, now_s: float) -> None:
    if (stopping := state.lifecycle.stopping) is not None:
        if now_s >= stopping.until_s or not state.members.alive():
            state.end(
                stopping.exit_code,
                stopping.reason,
                now_s,
                by=stopping.by,
                signal=stopping.signal,
                cause=stopping.cause,
                save_failed=stopping.save_failed,
            )
        else:
            _release_survivors(state)
        return
    ending = state.lifecycle.ending
    assert ending is not None
    awaited = state.members.workers.get(ending.awaits) if ending.awaits is not None else None
    if awaited is not None and not awaited.alive:
        code = None if ending.keeps_exit_code else exit_code_of(awaited.status)
        _end_or_restart(state, ending, code or ending.exit_code, now_s)
    elif now_s >= ending.until_s or (awaited is None and _other_ranks_settled(state)):
        _end_or_restart(state, ending, ending.exit_code, now_s)


def _end_or_restart(state: JobState, ending: PendingExit, code: int, now_s: float) -> None:
    """End the job for a script's error. In transparent mode --max-restarts covers that too, as in torchrun."""
    if state.is_trying_size and not state.lifecycle.finishing:
        state.lifecycle.cancel_ending()
        try_another_size(state, ending.reason, now_s)
        return
    training = not state.lifecycle.restarting and not state.lifecycle.finishing
    if training and _saves_after_failure(state, replace(ending, exit_code=code), now_s):
        return
    # Libraries such as Hydra turn every exception into exit code 1.
    may_lack_peer = is_peer_error(ending.reason) or (ending.by == "exit" and code == 1)
    if may_lack_peer and (loss := blame_missing_nodes(state, now_s)):
        ending = replace(ending, reason=f"{loss}; then {ending.reason}", by="")
    requested = state.transparent and not state.config.default_restart_budget
    # By default, only an error that follows another rank's loss can lead to a restart.
    may_follow_loss = (may_lack_peer or state.incident is not None) and needs_own_checkpoint(state)
    if not ((requested or may_follow_loss) and training and may_restart_all(state, now_s)):
        end_or_check_again(state, code, ending.reason, now_s, by=ending.by)
        return
    state.lifecycle.cancel_ending()
    state.recovery.script_failed(code)
    if state.incident is None:
        incident = state.open_incident("death", ending.reason, now_s, None, None)
        incident.evidence[SCRIPT_ERROR] = ending.by == "script" and not may_follow_loss
    count_lost_steps(state)
    restart_all_ranks(state, "rollback", ending.reason, now_s)


def _saves_after_failure(state: JobState, ending: PendingExit, now_s: float) -> bool:
    """Have the other ranks save after an error that allowed no retry, and return whether they do."""
    if ending.follows_save or ending.awaits is None or not protection(state).on:
        return False
    state.lifecycle.cancel_ending()
    if state.checkpoints.last is None and save_before_ending(
        state, replace(ending, keeps_exit_code=True), now_s, needs_replicas=True
    ):
        state.kill(ending.awaits, ending.reason)
        return True
    state.lifecycle.begin_ending(ending)
    return False


def _release_survivors(state: JobState) -> None:
    """A stopping job replaces no rank: once one has exited, the others must not wait for it until SIGKILL."""
    if state.newest is None or state.lifecycle.restarting:
        return
    ranks = [state.members.workers[number] for number in state.newest.ranks]
    survivors = tuple(worker.number for worker in ranks if worker.alive and not worker.released)
    if survivors and not all(worker.alive for worker in ranks):
        state.release(survivors, abort=False)


def _other_ranks_settled(state: JobState) -> bool:
    """Return whether, after one rank exited, the others have all exited or one has continued and failed."""
    assert state.newest is not None
    workers = state.members.workers
    return state.recovery.failure_report is not None or not any(
        workers[number].alive for number in state.newest.ranks
    )


def begin_finish(state: JobState, event: WorkerFinished, now_s: float) -> None:
    """Begin shutdown when the first worker finishes, which proves that every rank holds the last step."""
    assert state.newest is not None
    state.lifecycle.begin_finishing()
    state.finish.final_step = event.step
    if state.incident is not None and event.generation is not None and event.generation < state.newest.number:
        # Recovery is impossible, because workers that left the loop in an older generation do not return.
        for victim in state.incident.victims:
            state.finish.cut_short.setdefault(victim.rank, victim.worker)
    cut_short = {str(rank): worker for rank, worker in state.finish.cut_short.items()}
    state.persist("note", {"about": "finished", "step": event.step, "cut_short": cut_short})
    state.log(f"all {event.step or ''} steps are finished".replace("  ", " "), "debug")
    idle = [w.number for w in state.members.active() if w.number not in state.newest.members]
    others = [number for number in state.newest.members if number != event.worker]
    blocked = others if state.incident is not None or state.recovery.failure_report is not None else []
    leaving = tuple(sorted([*idle, *(n for n in blocked if state.members.workers[n].active)]))
    if leaving:
        state.release(leaving)
    state.close_incident(now_s, "after_training" if state.finish.cut_short else None)


def _release_late(state: JobState, rank_workers: Sequence[Worker], now_s: float) -> None:
    """Release workers that are still in the final commit barrier, where they may wait for exited peers."""
    late = [w for w in rank_workers if w.active and not w.finished and not w.released]
    if not late:
        state.finish.release_at_s = None
    elif state.finish.release_at_s is None:
        state.finish.release_at_s = now_s + state.config.finish_grace_s
    elif now_s >= state.finish.release_at_s:
        state.finish.release_at_s = None
        state.release(tuple(sorted(worker.number for worker in late)))


def all_exited_cleanly(state: JobState) -> bool:
    """Return whether every member exited with status 0, even if none reported finishing."""
    if state.lifecycle.restarting or state.newest is None:
        return False
    workers = state.members.workers
    return all(not workers[number].alive and workers[number].status == 0 for number in state.newest.ranks)


def _final_ranks(state: JobState) -> Sequence[int]:
    """Return the workers that ran the script to its end. A migration's switch may still be pending."""
    return state.generations[-2 if state.moves.pending else -1].ranks


def advance_finish(state: JobState, now_s: float) -> None:
    rank_workers = [state.members.workers[number] for number in _final_ranks(state)]
    all_workers = [
        *rank_workers,
        *(state.members.workers[number] for number in state.finish.cut_short.values()),
    ]
    if any(worker.alive for worker in all_workers):
        _release_late(state, rank_workers, now_s)
        return
    state.finish.release_at_s = None
    if any(worker.status is None for worker in all_workers):
        # Wait for the agent to report the exit status.
        if state.finish.status_until_s is None:
            state.finish.status_until_s = now_s + state.config.exit_wait_s
        if now_s < state.finish.status_until_s:
            return
    if is_committing(state):
        state.finish.status_until_s = None
        return
    if state.finish.final_step and (mismatch := diagnose_truncation(rank_workers, state.finish.final_step)):
        state.end(EXIT_USAGE, mismatch, now_s, by="usage")
        return
    ends = [_rank_exit(state, rank) for rank in range(len(rank_workers))]
    failed = [end for end in ends if end.exit_code]
    for end in ends:
        if end.text and not end.exit_code:
            state.log(f"{end.text}; all steps are committed, so the job has not failed", "warning")
    if not failed:
        end_or_check_again(state, 0, FINISHED, now_s)
        return
    failures = "; ".join(end.text for end in failed)
    hint = FINISH_HINT if any(end.needs_finish_hint for end in failed) else ""
    reason = f"training is complete, all {state.finish.final_step or ''} steps are committed on every rank, but {failures}{hint}"
    state.end(failed[0].exit_code, reason.replace("  ", " "), now_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class _RankExit:
    """How a rank's last worker exited, with a message if there is anything to report."""

    exit_code: int = 0
    text: str = ""
    needs_finish_hint: bool = False  # `run.finish` would have prevented it


def _rank_exit(state: JobState, rank: int) -> _RankExit:
    """Return a rank's exit code and message, based on whether its code after the training loop completed.

    If a worker died before leaving the final commit barrier, only rank 0 is assumed to have had work left.
    For other ranks, only a death inside that code counts as a failure.
    """
    worker = state.members.workers[state.finish.cut_short.get(rank, _final_ranks(state)[rank])]
    code = exit_code_of(worker.status)
    if not code:
        return _RankExit()
    who = f"rank {rank} (worker {worker.number}) {describe_status(worker.status)}"
    if state.transparent and (worker.status is None or worker.status < 0):
        return _RankExit(text=f"{who} after its script had ended")  # it had reached the barrier at exit
    if state.transparent:
        return _RankExit(exit_code=code, text=who)
    if worker.finished:
        return _RankExit(exit_code=code, text=f"{who} after its training loop ended")
    if worker.phase == DONE_PHASE:
        return _RankExit(
            exit_code=code,
            text=f"{who} in the code after the training loop, which may not have completed",
            needs_finish_hint=True,
        )
    where = "in the final commit barrier" if worker.phase else "after its last step"
    text = f"{who} {where}: its code after the training loop did not run"
    return _RankExit(exit_code=code if rank == 0 else 0, text=text, needs_finish_hint=True)


def script_failed(state: JobState, event: ScriptFailed, now_s: float) -> None:
    """End the job for a script error, or treat a hardware error as the worker's death."""
    worker = state.members.workers.get(event.worker)
    if worker is None or state.phase.is_exiting or worker.stage is WorkerStage.EXITED:
        return
    if state.lifecycle.restarting and not worker.active:
        return  # it is being killed for the restart, and so are its peers
    if is_warming_up(state, event.worker) and not event.hardware:
        return  # its exit counts as a failed warm-up
    if state.checkpoints.last is not None and state.checkpoints.last.emergency_save is not None:
        return  # the save has aborted its step, and may not need this worker
    name = state.name(event.worker)
    cause = error_line(event.summary)
    worker.step = max(worker.step, event.step)
    advance_published(state, event.worker, event.published)
    loses_rank = event.hardware and state.is_member(event.worker) and not state.lifecycle.finishing
    if loses_rank and not state.config.observe and worker.active:
        _hardware_failed(state, worker, event, now_s)
        return
    # A traceback ends with the whole summary.
    details = f"{cause}\n{event.traceback}" if event.traceback else event.summary
    state.log(f"{name}: {details}".rstrip(), "error")
    if loses_rank and not state.config.observe:
        return  # it was declared lost for another reason already
    if loses_rank:
        observe_hardware(state, worker, cause, now_s)
    elif not state.is_member(event.worker) and state.generations and not state.lifecycle.restarting:
        state.log(f"{name} failed during warm-up; replacing it, no rank is affected", "warning")
        state.kill(event.worker, event.summary)
        return
    where = f" at step {worker.step}" if state.is_member(event.worker) else ""
    culprit, by = ("Keepstep", "keepstep") if event.internal else ("the script", "script")
    reason = f"{culprit} failed in {name}{where}: {cause}"
    expired = state.stalls.expired
    if expired is not None and event.worker in expired.waiting and expired.step == state.committed_steps():
        reason = f"{expired.reason}, and {culprit} failed: {cause}"  # this worker has only waited
    until_s = now_s + (state.config.exit_wait_s if event.exits else 0.0)
    state.lifecycle.begin_ending(
        PendingExit(exit_code=1, reason=reason, until_s=until_s, awaits=event.worker, by=by)
    )


def _hardware_failed(state: JobState, worker: Worker, event: ScriptFailed, now_s: float) -> None:
    """Replace the rank. The log gets one line, and the incident keeps the traceback of its first such error."""
    is_contained = is_contained_error(event.summary)
    fate = "lost its CUDA context" if is_contained else "failed with a hardware error"
    text = f"{fate} ({error_line(event.summary)})"
    lacks_peer = is_peer_error(event.summary)
    if lacks_peer and (not state.progress.setup_over or why_unrecoverable(state, [worker.number])):
        blame_missing_nodes(state, now_s)
    may_follow_peer = lacks_peer or is_contained
    if not may_follow_peer:
        count_slot_failure(state, worker, now_s, conclusive=True)
    member_lost(state, worker, "hardware", text, now_s, None, event.summary, may_follow_peer=may_follow_peer)
    state.kill(event.worker, event.summary)
    if state.lifecycle.over is not None or state.recovery.unrestorable:
        # The error has recurred too often, so the user has to look for it in the script.
        state.log(f"the last error was\n{event.traceback}".rstrip(), "error")
    incident = state.incident
    if incident is not None and sum(victim.cause == "hardware" for victim in incident.victims) == 1:
        lines = event.traceback[-MAX_TRACEBACK_CHARS:].splitlines()
        incident.evidence.setdefault(str(worker.number), {TRACEBACK: lines})


def usage_rejected(state: JobState, event: UsageRejected, now_s: float) -> None:
    """End the job for a usage error in a rank. In a spare, kill only that spare."""
    worker = state.members.workers.get(event.worker)
    if worker is None or state.phase.is_exiting or is_warming_up(state, event.worker):
        return
    if event.worker < (state.resize.first_worker or 0):
        return  # it is being killed, and says nothing about the new size
    if state.is_member(event.worker) or not state.generations or state.lifecycle.restarting:
        state.end_or_resize(EXIT_USAGE, event.message, now_s, by="usage")
    elif worker.active:
        state.log(f"{state.name(event.worker)}: {event.message}", "warning")
        if worker.stage is WorkerStage.STARTING:
            state.restarts.count_start_failure()
        elif worker.stage is WorkerStage.IDLE:
            hot_spare_warmup_failed(state)
        state.kill(event.worker, event.message)


def script_ended(state: JobState, event: ScriptEnded, now_s: float) -> None:
    """Note that a rank's process is about to exit. `process_lost` acts on its exit status.

    Its connections close before it exits, so failure reports from its peers also wait for that status.
    """
    worker = state.members.workers.get(event.worker)
    if worker is None or not worker.active or not state.is_member(event.worker) or state.lifecycle.finishing:
        return
    worker.step = max(worker.step, event.step)
    advance_published(state, event.worker, event.published)
    state.recovery.expect_exit(event.worker, event.refusal, now_s + state.config.exit_wait_s)
