"""Let a job that Keepstep cannot protect from its start train as under torchrun.

Normally every rank finds the same obstacle before it joins the job, and continues with PyTorch's own process group.
Ranks that have already joined cannot go back, and could not communicate with the others. All ranks then start again
without Keepstep's code in their processes. That costs no restart budget, and happens only before the first step.
Either way the job has no generation afterwards, and `first_start` supervises it.
"""

from __future__ import annotations

from keepstep.core.events import SelfCheckFailed
from keepstep.core.job.protection.script_restarts import reject_restart, with_outcome
from keepstep.core.state.job_state import JobState
from keepstep.exit_codes import EXIT_UNPROTECTED


def protection_unavailable(state: JobState, event: SelfCheckFailed, now_s: float) -> None:
    """Handle a worker that cannot be protected: its self-test has failed, or its setup of a process group."""
    launch = state.members.launch
    worker = state.members.workers.get(event.worker)
    if worker is None or not worker.active or launch.obstacle or state.phase.is_exiting:
        return
    is_rank = event.worker in launch.ranks or state.is_member(event.worker)
    if state.progress.setup_over or (launch.mode and not is_rank):
        state.log(f"{state.name(event.worker)} cannot replace a rank: {event.reason}", "warning")
    elif has_progress(state):
        reason = f"{event.reason}. Without protection, the job would start again from step 0"
        state.end(EXIT_UNPROTECTED, reason, now_s, by="keepstep")
    else:
        train_unprotected(state, event.reason, now_s)


def has_progress(state: JobState) -> bool:
    """Return whether the job has steps or a checkpoint, from which an unprotected script could not continue."""
    return bool(state.checkpoints.found or state.resize.trained_size or state.committed_steps())


def train_unprotected(state: JobState, reason: str, now_s: float) -> None:
    """Give up protection for the whole job, which must not have made progress."""
    launch = state.members.launch
    launch.obstacle = reason
    launch.notice_at_s = None
    state.persist("note", {"about": "obstacle", "reason": reason})
    if state.config.require_protection:
        return  # `decisions.advance` ends the job
    has_ranks = bool(launch.ranks or state.generations)
    restarts = bool(launch.mode) or not has_ranks
    how = "restarts and runs" if restarts else "runs"
    state.log(with_outcome(state, f"{reason}. The job {how} unprotected, as under torchrun"), "warning")
    if restarts:
        restart_unprotected(state, now_s)
        return
    for worker in state.members.active():
        if worker.number not in launch.ranks and not state.is_member(worker.number):
            state.kill(worker.number, "an unprotected job uses no spares")


def restart_unprotected(state: JobState, now_s: float) -> None:
    """Kill all workers. Once they have exited, `first_start` launches ranks that run only the script."""
    if state.script_restarts.is_checking:
        reject_restart(state, "its ranks would have to run without Keepstep's code", now_s)
        return
    state.close_incident(now_s, "restarted_in_setup")
    state.persist("note", {"about": "unprotected_restart"})
    forget_protected_start(state)
    for worker in state.members.active():
        state.kill(worker.number, "all ranks restart without protection")


def forget_protected_start(state: JobState) -> None:
    """Return to the state before any worker had joined. No generation follows, so no number is used twice."""
    launch = state.members.launch
    launch.mode = ""
    launch.ranks = {}
    launch.init_called = False
    launch.relaunching = True
    launch.runs_only_script = True
    launch.idle_until_s = None
    state.forget_generations()
