"""Handle members' reports of progress, failures, recovery plans and resumed training."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from keepstep.core.events import FailureReported, NodeRecoveryPlanned, NodeResumed
from keepstep.core.job.failures.worker_loss import report_wait_s
from keepstep.core.job.protection.replica_rules import log_replicas
from keepstep.core.job.scheduling.migration import force_switch, retire_donors
from keepstep.core.job.startup import restart_all_ranks
from keepstep.core.job.waiting import refill_later
from keepstep.core.repeated_step import describe_comparison
from keepstep.core.state.incident import Incident, loss_is_upper_bound
from keepstep.core.state.incident_text import format_outcome, why_not_exact
from keepstep.core.state.job_state import JobState
from keepstep.core.state.recovery import FailureReport

RESUME_REPORT_WAIT_S = 5.0  # after the announcement; by then all members have usually reported resuming
# Ranks that had already passed the commit barrier can still publish one step, so two are needed as evidence.
PROGRESS_EVIDENCE_STEPS = 2


def is_current_report(state: JobState, worker: int, generation: int) -> bool:
    """Return whether a report is from a member and about the newest generation."""
    newest = state.newest
    return newest is not None and generation == newest.number and state.is_member(worker)


def _members_among(state: JobState, workers: Iterable[int]) -> list[int]:
    """Return the workers that belong to the generation in effect. A bulk version of `is_member`."""
    places = {} if state.lifecycle.restarting else state.member_ranks
    return [worker for worker in workers if worker in places]


def advance_published(state: JobState, worker: int, published: int) -> None:
    """Advance the published step count. Non-members are ignored, because their steps may predate a restart."""
    if not state.is_member(worker) or published <= state.progress.published:
        return
    state.progress.published = published
    if not state.progress.setup_over and published >= state.setup_steps:
        state.end_setup()


def failure_reported(state: JobState, event: FailureReported, now_s: float) -> None:
    worker = state.members.workers.get(event.worker)
    if worker is None or not state.is_member(event.worker) or state.newest is None:
        return
    worker.step = max(worker.step, event.step)
    state.suspicions.interrupt_answered(worker.node)
    if state.lifecycle.finishing:
        state.release((event.worker,))
        return
    if state.moves.pending and event.generation == state.newest.number - 1:
        # The commit barrier can no longer signal the switch, so recover by forcing it now.
        force_switch(state, f"{state.name(event.worker)} reports: {event.reason}", now_s)
    if event.generation != state.newest.number:
        return
    advance_published(state, event.worker, event.published)
    failed_s = now_s if event.first_evidence_s is None else min(event.first_evidence_s, now_s)
    if state.incident is not None:
        state.incident.first_evidence_s = min(state.incident.first_evidence_s, failed_s)
    first = state.recovery.failure_report
    until_s = now_s + report_wait_s(state) if first is None else first.until_s
    state.recovery.add_report(
        FailureReport(
            worker=event.worker, reason=event.reason, failed_s=failed_s, seen_s=now_s, until_s=until_s
        )
    )


def progressed(
    state: JobState, generation: int, published: int, steps: Mapping[int, int], now_s: float
) -> None:
    """Record progress. `steps` maps workers to their committed steps."""
    members = _members_among(state, steps)
    for number in members:
        state.members.workers[number].step = steps[number]
    if members:
        state.progress.has_committed |= any(steps[number] for number in members)
        advance_published(state, members[0], published)
        state.moves.step_timer.observe(state.progress.published, now_s)
    newest = None if state.lifecycle.restarting else state.newest
    if state.incident is not None and newest is not None and generation == newest.number:
        _close_on_progress(state, state.incident, now_s)


def _close_on_progress(state: JobState, incident: Incident, now_s: float) -> None:
    """Close the incident once all ranks publish new steps. A `Resumed` report is lost if its agent dies."""
    since_s = incident.opened_s if incident.announced_s is None else incident.announced_s
    if (
        state.gone()
        or state.recovery.failure_report is not None
        or state.moves.pending
        or now_s < since_s + RESUME_REPORT_WAIT_S
    ):
        return
    if incident.published_then is None:
        incident.published_then = state.progress.published
    elif state.progress.published >= incident.published_then + PROGRESS_EVIDENCE_STEPS:
        _finish_recovery(state, state.progress.published, now_s)


def recovery_planned(state: JobState, event: NodeRecoveryPlanned, now_s: float) -> None:
    """Record a recovery plan reported by members of the newest generation, and roll back if it requires that."""
    newest = state.newest
    members = _members_among(state, event.connected_s)
    if newest is None or event.generation != newest.number or not members:
        return
    if state.moves.pending:
        first = members[0]
        entered_s = now_s - event.connected_s[first] - event.voted_s.get(first, 0.0)
        force_switch(state, f"{state.name(first)} has entered generation {event.generation}", entered_s)
    if event.target is None:
        state.log(f"generation {event.generation}: {event.reason}", "error")
        incident = state.open_incident("complaint", event.reason, now_s, None, None)
        incident.record_plan(event, members[:1], now_s)
        incident.steps_lost = max(incident.steps_lost, state.progress.published)
        restart_all_ranks(state, "rollback", f"no live copy is left ({event.reason})", now_s)
        return
    if state.incident is not None:
        state.incident.record_plan(event, members, now_s)
    is_first_report = event.generation != state.progress.last_plan_generation
    state.progress.last_plan_generation = event.generation
    # Check only the first report: all are equal, and steps may be published before a late one arrives. A plan
    # resent to a restarted controller can also be older than the published steps.
    held = (
        state.progress.published
        if state.progress.published_before is None
        else state.progress.published_before
    )
    if is_first_report and event.target < held:
        lost = held - event.target
        text = f"generation {event.generation} rolls back from step {held} to {event.target}"
        state.log(f"{text}: {lost} committed steps are lost ({event.reason})", "error")
        state.persist("note", {"about": "rollback", "text": text})
        state.progress.published = event.target
        state.progress.published_before = None
        if state.incident is not None:
            state.incident.steps_lost += lost


def resumed(state: JobState, event: NodeResumed, now_s: float) -> None:
    """Record resumed members, and close the incident once all have."""
    # A later failure in the same incident does not undo a step that has been repeated.
    if state.incident is not None and event.generation in state.incident.generations:
        for number in _members_among(state, event.comparisons):
            state.incident.record_comparison(state.member_ranks[number], event.comparisons[number])
    if state.newest is None or event.generation != state.newest.number:
        return
    steps = event.steps
    members = _members_among(state, steps)
    if not members:
        return
    for number in members:
        worker = state.members.workers[number]
        worker.step = max(worker.step, steps[number])  # an agent resends the report whenever it reconnects
    if state.incident is not None:
        places = state.member_ranks
        state.incident.record_resumed({number: places[number] for number in members}, now_s)
    state.progress.has_committed = True
    state.progress.resumed.update(members)
    state.restarts.forget_start_failures()
    if len(state.progress.resumed) < len(state.newest.ranks):
        return  # the common case, reached once per rank
    if not state.progress.resumed.issuperset(state.newest.ranks) or state.gone():
        return
    if state.incident is not None and not state.incident.generations:
        return  # a restored incident: these resent reports predate the failure
    _finish_recovery(state, max(steps[number] for number in members), now_s)


def _finish_recovery(state: JobState, step: int, now_s: float) -> None:
    if state.incident is not None and (outcome := state.incident.record_finite_retry()):
        state.log(outcome, "warning")
    incident = state.close_incident(now_s)
    if incident is None:  # an earlier controller closed it
        retire_donors(state)
        return
    if incident.comparison is not None:
        text = f"the repeated step was compared on {describe_comparison(incident.comparison)}"
        if incident.comparison["result"] == "different":
            state.log(f"incident {incident.number} is inexact: {text}", "warning")
        else:
            state.log(f"incident {incident.number}: {text}", brief="")
    total_s = incident.total_s() or 0.0
    doubt = f"; unverified: {incident.unverified}" if incident.unverified and incident.bit_exact else ""
    bound = "at most " if incident.steps_lost and loss_is_upper_bound(incident.evidence) else ""
    state.log(
        f"incident {incident.number} resolved ({incident.resolution}) after {total_s:.3f} s: training "
        f"resumed at step {step}; committed steps lost {bound}{incident.steps_lost}, steps recomputed "
        f"{incident.steps_recomputed}{doubt}",
        brief=_result_line({**incident.body(), "state": "closed"}),
    )
    retire_donors(state)
    log_replicas(state)
    refill_later(state, now_s)


def _result_line(incident: Mapping[str, Any]) -> str:
    line = f"incident {incident['number']}: {format_outcome(incident)}"
    return f"{line}: {why}" if (why := why_not_exact(incident)) else line
