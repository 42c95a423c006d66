"""`--on-nan retry`: repeat a step whose gradients hold NaN once, and end the job if they do so again.

`repeat` has the protocol. If a failure comes first, it is recovered as usual, and the ranks meet at the barrier again.

The open incident is the only memory of a retry. It is in the ledger, and it closes when the step is committed.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from keepstep.core.events import StepRejected
from keepstep.core.job.checkpointing.last_save import give_up
from keepstep.core.job.progress import advance_published
from keepstep.core.job.retries.exceptions import charge_retry, why_retries_are_used_up
from keepstep.core.job.retries.repeat import repeat_step, why_not_repeatable
from keepstep.core.job.scheduling.migration import force_switch
from keepstep.core.launch import MODEL_AWARE
from keepstep.core.state.attempts import NanReports
from keepstep.core.state.incident import NAN, REHEARSAL, SCRIPT_ERROR, WITHOUT_LOSS
from keepstep.core.state.job_state import JobState
from keepstep.core.text import numbers
from keepstep.core.types import Generation
from keepstep.exit_codes import EXIT_NAN


def why_nan_retry_is_unavailable(state: JobState) -> str | None:
    """Return why the job must not start, because no rank would check its gradients, or None."""
    config = state.config
    launch = state.members.launch
    if not config.retries_nan:
        return None
    is_model_aware = config.expects_init or launch.mode == MODEL_AWARE
    why = (
        "the script calls keepstep.init()"
        if is_model_aware
        else launch.obstacle or config.not_transparent_because
    )
    return (
        f"--on-nan retry needs transparent mode, but {why.rstrip('.')}. Pass --on-nan warn" if why else None
    )


def was_repeated(generations: Sequence[Generation], rejected_in: int) -> bool:
    """Return whether a step was computed anew after the retry that the generation `rejected_in` has led to.

    A controller may crash before it has killed all ranks. A survivor's log then serves the old sum to new workers,
    which may pass it on in turn. So only the very next generation counts.
    """
    if rejected_in + 1 >= len(generations):
        return False
    return set(generations[rejected_in].ranks).isdisjoint(generations[rejected_in + 1].ranks)


def step_rejected(state: JobState, event: StepRejected, now_s: float) -> None:
    """Collect a rank's report, and decide with the last one."""
    newest = state.newest
    if newest is None or not state.is_member(event.worker) or state.phase.is_exiting:
        return
    if state.moves.pending and event.generation == newest.number - 1:
        force_switch(
            state, f"step {event.step} has NaN gradients, so no barrier can signal the switch", now_s
        )
    if event.generation != newest.number:
        return
    worker = state.members.workers[event.worker]
    worker.step = max(worker.step, event.step)
    advance_published(state, event.worker, event.published)
    if state.nan_reports.generation != newest.number:
        state.nan_reports = NanReports(generation=newest.number, first_s=now_s)
    reports = state.nan_reports.by_rank
    reports[state.member_ranks[event.worker]] = event
    if event.is_agreed and (len(reports) < state.config.world_size or state.gone()):
        return
    if state.checkpoints.last is None:  # otherwise that save decides what follows
        _decide(state, event, now_s)


def _decide(state: JobState, event: StepRejected, now_s: float) -> None:
    reports = state.nan_reports.by_rank
    reason = f"step {event.step} has NaN gradients{_describe_ranks(reports)}"
    incident = state.incident or state.open_incident(NAN, reason, now_s, state.nan_reports.first_s, None)
    if incident.cause in (*WITHOUT_LOSS, REHEARSAL):
        incident.cause = NAN
        incident.reason = reason
    earlier = incident.evidence.get(NAN, {})
    is_retried = earlier.get("step") == event.step
    if is_retried and was_repeated(state.generations, earlier["generation"]):
        incident.evidence[NAN] = {**earlier, "recurred": True}
        incident.evidence[SCRIPT_ERROR] = not incident.victims
        state.persist("incident_phase", incident.body())
        give_up(state, EXIT_NAN, f"{reason}, and the NaN recurred in a retry", now_s, by="script")
        return
    why = why_not_repeatable(state, reports) or (
        None if is_retried else why_retries_are_used_up(state, now_s)
    )
    if why:
        give_up(state, EXIT_NAN, f"{reason}, and cannot be repeated: {why}", now_s)
        return
    if not is_retried:
        charge_retry(state, now_s)
    incident.evidence[NAN] = {"step": event.step, "generation": event.generation, "reason": reason}
    state.log(f"{reason}: it is not committed, and all ranks repeat it once", "warning")
    repeat_step(state, event.step, now_s)


def _describe_ranks(reports: Mapping[int, StepRejected]) -> str:
    """Say which ranks differ from the others, if any do. A loss precedes the sum, so it is the better evidence."""
    bad_losses = [rank for rank, report in reports.items() if report.is_loss_finite is False]
    if bad_losses and any(report.is_loss_finite for report in reports.values()):
        return f" (only the loss of {_name_ranks(bad_losses)} was not finite)"
    holders = [rank for rank, report in reports.items() if report.has_nan]
    return f" (only in the shard of {_name_ranks(holders)})" if len(holders) < len(reports) else ""


def _name_ranks(ranks: Collection[int]) -> str:
    return f"{'rank' if len(ranks) == 1 else 'ranks'} {numbers(sorted(ranks))}"
