"""`keepstep rehearse`: save a healthy job, and then have all its ranks repeat a step, as `repeat` describes.

Rank 0 signals it in a commit barrier. Until the ranks are killed, anything else that happens to the job cancels it, and
so does a new controller. Each report is then answered with `CancelRehearsal`, and the ranks run the barrier again.
Their stashes are outdated from then on, so no later rehearsal may count a report of that step.
"""

from __future__ import annotations

from keepstep.core.actions import CancelRehearsal, SignalRehearsal
from keepstep.core.events import RehearsalRequested, StepRejected
from keepstep.core.job.checkpointing.saving import REQUEST_REPEAT_S
from keepstep.core.job.progress import advance_published
from keepstep.core.job.protection.mirrors import decision_pending
from keepstep.core.job.protection.protection_status import reported_protection
from keepstep.core.job.protection.self_checks import Protection
from keepstep.core.job.retries.repeat import repeat_step, why_not_repeatable
from keepstep.core.state.incident import REHEARSAL, Incident
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.protection.rehearsal import Rehearsal, RehearsalStage
from keepstep.core.text import name_ranks


def why_reject_rehearsal(state: JobState, protection: Protection | None = None) -> str | None:
    """Return why a rehearsal would be rejected, or None.

    Every status asks this. It passes its `reported_protection`, because computing that scans the ranks' checks.
    """
    latest = state.rehearsal
    if latest is not None and latest.stage.is_active:
        return f"rehearsal {latest.number} is still under way"
    if latest is not None and latest.stage is RehearsalStage.DIFFERED:
        return f"rehearsal {latest.number} has changed the training, and so would another"
    if state.generations and not state.transparent:
        return "a rehearsal needs transparent mode, but the script calls keepstep.init()"
    return _why_busy(state) or _why_unsafe(state, protection or reported_protection(state))


def _why_busy(state: JobState) -> str | None:
    """Return what else is happening to the job. This runs for each report, so it does not scan the ranks."""
    if state.phase.is_past_training or state.checkpoints.last or state.checkpoints.signalled:
        return "the job is ending"
    if state.moves.by_rank or state.resize.save:
        return "a migration or a resize is under way"
    if state.incident or state.recovery.failure_report or state.gone() or state.exception_retries.pending:
        return "a recovery is under way"
    if away := state.node_health.suspected | state.node_health.absent:
        return f"the agent of {min(away)} is not connected"
    if state.suspicions.pending is not None:
        return "a rank may be hung"
    drained = next(filter(state.has_members, state.moves.draining), None)
    return None if drained is None else f"node {drained} is being drained"


def _why_unsafe(state: JobState, protection: Protection) -> str | None:
    """Return why a restart of all ranks could fail, or change the training."""
    if not (protection.on or protection.starting):
        return f"protection is off ({protection.reason})"
    is_described = len(state.protection.shards) == state.config.world_size and not decision_pending(state)
    # A new controller must know rank 0's step, to tell old reports from new ones.
    if not (
        state.progress.setup_over
        and is_described
        and state.members.workers[state.generations[-1].ranks[0]].step
    ):
        return "protection is still starting"
    # Replicas for whose shared mirror there is no node stash their tensors instead.
    mirrors = state.mirrors.by_rank
    if uncovered := [
        rank for rank in state.mirrors.uncovered if mirrors[rank].node or not mirrors[rank].is_optional
    ]:
        return f"no complete mirror covers {name_ranks(sorted(uncovered))}"
    if why := state.verification.state_differs or next(
        iter(state.verification.changed_inputs.values()), None
    ):
        return f"a recovery could change the training ({why})"
    if state.outage is not None or state.restarts.start_failures >= state.config.start_failure_limit:
        return "new workers are failing to start"
    for node, slot in state.members.quarantined:
        if any(
            worker.slot == slot and state.is_member(worker.number) for worker in state.members.of_node(node)
        ):
            return f"slot {slot} of {node} is quarantined, so its rank could not restart there"
    return None


def rehearsal_requested(state: JobState, event: RehearsalRequested, now_s: float) -> None:
    """Begin a rehearsal. If the job has changed since the request was accepted, it is canceled at once."""
    latest = state.rehearsal
    if latest is not None and (latest.stage.is_active or latest.stage is RehearsalStage.DIFFERED):
        return
    why = why_reject_rehearsal(state)
    rehearsal = state.rehearsal = Rehearsal(number=1 if latest is None else latest.number + 1, by=event.by)
    if why:
        _cancel(state, rehearsal, why)
    elif state.config.checkpoints is None:
        _await_barrier(
            state, rehearsal, "nothing is saved first, because the job has no --checkpoint-dir", now_s
        )
    else:
        rehearsal.first_step = state.committed_steps()
        rehearsal.failed_saves = state.checkpoints.totals.failed
        rehearsal.until_s = now_s + state.config.setup_timeout_s + state.config.checkpoints.timeout_s
        state.set_rehearsal_stage(RehearsalStage.SAVING, "saving a checkpoint first")


def advance_rehearsal(state: JobState, now_s: float) -> None:
    """Take the next stage if it is due. Call before `advance_checkpoints`, which would request another save."""
    rehearsal = state.rehearsal
    if rehearsal is not None and rehearsal.reports and state.incident is not None:
        _complete_restart(state, state.incident, next(iter(rehearsal.reports.values())), now_s)
    if rehearsal is None or not rehearsal.stage.can_be_canceled:
        return
    checkpoints = state.checkpoints
    if why := _why_busy(state) or _why_unsafe(state, reported_protection(state)):
        _cancel(state, rehearsal, why)
    elif now_s >= rehearsal.until_s:
        _cancel(
            state, rehearsal, f"it was still {rehearsal.stage} at its deadline (--timeouts setup=DURATION)"
        )
    elif rehearsal.stage is RehearsalStage.WAITING:
        _advance_barrier(state, rehearsal, now_s)
    elif checkpoints.totals.failed > rehearsal.failed_saves:
        _cancel(state, rehearsal, f"the save failed ({checkpoints.totals.last_error})")
    elif checkpoints.saves or checkpoints.request or checkpoints.saved_step < rehearsal.first_step:
        checkpoints.save_soon(now_s)
    else:
        rehearsal.saved_step = checkpoints.saved_step
        _await_barrier(state, rehearsal, f"step {checkpoints.saved_step} is saved", now_s)


def rehearsal_deadline_s(state: JobState) -> float | None:
    """Return when `advance_rehearsal` must run."""
    rehearsal = state.rehearsal
    if rehearsal is None or not rehearsal.stage.can_be_canceled:
        return None
    is_asking = rehearsal.stage is RehearsalStage.WAITING and not rehearsal.reports
    return min(rehearsal.until_s, rehearsal.repeat_s) if is_asking else rehearsal.until_s


def rank_paused(state: JobState, event: StepRejected, now_s: float) -> None:
    """Collect a rank's report, or let the rank continue if no rehearsal wants it."""
    if not state.is_member(event.worker):
        return
    rehearsal = state.rehearsal
    is_current = event.generation == state.generations[-1].number
    decided = None if state.incident is None else state.incident.evidence.get(REHEARSAL)
    if rehearsal is not None and decided == {"generation": event.generation, "step": event.step}:
        rehearsal.reports[state.member_ranks[event.worker]] = event  # for `_complete_restart`
    elif (
        rehearsal is not None
        and rehearsal.stage is RehearsalStage.WAITING
        and is_current
        and event.step >= rehearsal.first_step
    ):
        state.members.workers[event.worker].step = event.step
        advance_published(state, event.worker, event.published)
        rehearsal.paused_s = min(rehearsal.paused_s, now_s - event.stash_s)
        rehearsal.reports[state.member_ranks[event.worker]] = event
    else:
        _release(state, event.worker, event.step)


def _complete_restart(state: JobState, incident: Incident, report: StepRejected, now_s: float) -> None:
    """Kill ranks that still wait, because an earlier controller has crashed right after its decision."""
    is_waiting = (
        REHEARSAL in incident.evidence
        and state.phase is JobPhase.RUNNING
        and report.generation == state.generations[-1].number
    )
    # An absent node may have taken copies with it. It may also have no rank, and then no report follows its return.
    if is_waiting and not (state.gone() or state.node_health.absent or state.checkpoints.last):
        repeat_step(state, report.step, now_s)


def _await_barrier(state: JobState, rehearsal: Rehearsal, save_outcome: str, now_s: float) -> None:
    canceled_steps = (state.canceled_rehearsal_steps.get(number, 0) for number in state.member_ranks)
    rehearsal.first_step = max(state.committed_steps(), *canceled_steps) + 1
    # The ranks begin to wait later and for as long, so they hear of the cancellation before they report a failure.
    rehearsal.until_s = now_s + state.config.setup_timeout_s
    state.set_rehearsal_stage(RehearsalStage.WAITING, f"{save_outcome}; waiting for a commit barrier")


def _advance_barrier(state: JobState, rehearsal: Rehearsal, now_s: float) -> None:
    generation = state.generations[-1]
    reports = rehearsal.reports
    if not reports and now_s >= rehearsal.repeat_s:
        rehearsal.repeat_s = now_s + REQUEST_REPEAT_S
        state.actions.append(
            SignalRehearsal(
                worker=generation.ranks[0], generation=generation.number, step=rehearsal.first_step
            )
        )
    if len(reports) < state.config.world_size:
        return
    step = reports[0].step
    if (
        why := "a checkpoint is being written"
        if state.checkpoints.saves
        else why_not_repeatable(state, reports)
    ):
        _cancel(state, rehearsal, f"step {step} cannot be repeated: {why}")
        return
    reason = f"rehearsal {rehearsal.number}, requested by {rehearsal.by or 'a user'}, repeats step {step}"
    incident = state.open_incident(REHEARSAL, reason, now_s, rehearsal.paused_s, None)
    incident.evidence[REHEARSAL] = {"generation": generation.number, "step": step}
    incident.reached_step = step
    rehearsal.incident = incident.number
    state.set_rehearsal_stage(RehearsalStage.RESTARTING, f"all ranks restart in place and repeat step {step}")
    repeat_step(state, step, now_s)


def _cancel(state: JobState, rehearsal: Rehearsal, why: str) -> None:
    was_signaled = rehearsal.stage is RehearsalStage.WAITING
    state.set_rehearsal_stage(RehearsalStage.CANCELED, why)
    if was_signaled:
        _release(state, state.generations[-1].ranks[0], rehearsal.first_step)
    for report in rehearsal.reports.values():
        _release(state, report.worker, report.step)


def _release(state: JobState, worker: int, step: int) -> None:
    state.canceled_rehearsal_steps[worker] = max(step, state.canceled_rehearsal_steps.get(worker, 0))
    state.actions.append(CancelRehearsal(worker=worker, step=step))
