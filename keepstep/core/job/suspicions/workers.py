"""Handle the reports about live workers that are stopped, or that the other ranks wait for."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from keepstep.core.detection.hangs import BLOCKED_IN_KERNEL, DEFAULT_HANG_TIMEOUT_S, STOPPED, VIOLATION
from keepstep.core.detection.rule import Observation, Symptom, WaitCosts, when_to_act
from keepstep.core.events import RanksAwaited, WorkerSuspected
from keepstep.core.job.failures.worker_loss import member_lost
from keepstep.core.job.observe_mode import observe_suspect
from keepstep.core.job.progress import advance_published
from keepstep.core.job.restarts_in_place import awaits_replacement
from keepstep.core.job.suspicions.costs import script_timeout_s
from keepstep.core.job.suspicions.records import record_suspicion
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.suspicions import Awaited, Suspect


def worker_suspected(state: JobState, event: WorkerSuspected, now_s: float) -> None:
    """Note a stopped worker, which is judged together with the silent nodes. Judge any other report now."""
    worker = state.members.workers.get(event.worker)
    if worker is None or not worker.active or state.phase.is_exiting:
        return
    advance_published(state, event.worker, event.published)
    since_s = now_s if event.first_evidence_s is None else event.first_evidence_s
    if event.evidence.get("state") == STOPPED:
        state.suspicions.stopped.setdefault(event.worker, replace(event, first_evidence_s=since_s))
        return
    if state.is_member(event.worker) and _is_expected_stall(state, event.worker, now_s):
        return
    # Only a violation of the protocol is reported without a duration.
    is_proof = event.first_evidence_s is None or VIOLATION in event.evidence
    observation = Observation(symptom=Symptom.PROOF if is_proof else Symptom.INACTIVE, since_s=since_s)
    if now_s < when_to_act(observation, WaitCosts(timeout_s=_inactivity_timeout_s(state))).at_s:
        return
    if state.lifecycle.finishing and not worker.released:
        # It may only be waiting for ranks that have exited. It is killed if it is reported again.
        state.release((event.worker,))
        return
    follows_failure = state.has_proven_failure()
    give_up_worker(state, event, now_s)
    if not (is_proof or follows_failure):
        record_suspicion(state, observation, now_s, timed_out=True)


def _inactivity_timeout_s(state: JobState) -> float:
    if state.config.hang_timeout_s is not None:
        return state.config.hang_timeout_s or math.inf
    # The waiting ranks time their own groups (see `timeouts`), except in model-aware mode, whose groups have none.
    return math.inf if state.transparent else DEFAULT_HANG_TIMEOUT_S


def _is_expected_stall(state: JobState, worker: int, now_s: float) -> bool:
    """Return whether an apparent hang is expected, because another rank is silent or waits for its replacement.

    The remaining ranks are then blocked in collectives, and some are one collective behind the others. If one is
    really hung, its agent reports it again in the next generation.
    """
    if state.lifecycle.finishing:
        return False
    last = state.checkpoints.last
    # A rank that waits for its loader workers shows no activity, and they may be waiting for storage.
    rereading = state.rereadings.running.get(worker)
    return (
        state.suspicions.silent is not None
        or (bool(state.waiting or last) and bool(state.gone()))
        or (last is not None and last.emergency_save is not None)
        or awaits_replacement(state, worker, now_s)
        or (rereading is not None and now_s - rereading.progress_s < _inactivity_timeout_s(state))
    )


def workers_continued(state: JobState, workers: tuple[int, ...]) -> None:
    """Forget that these workers were stopped. If one still is, its agent repeats the report."""
    for number in workers:
        state.suspicions.stopped.pop(number, None)


def stopped_suspects(state: JobState, now_s: float) -> Iterator[Suspect]:
    """Yield the stopped workers whose agents would report it if they continued."""
    for number, report in list(state.suspicions.stopped.items()):
        worker = state.members.workers[number]
        if not worker.active:
            del state.suspicions.stopped[number]
        elif worker.node not in state.node_health.suspected:
            assert report.first_evidence_s is not None
            yield Suspect(
                key=number,
                observation=Observation(symptom=Symptom.STOPPED, since_s=report.first_evidence_s),
                reason=f"stopped (state T) for {now_s - report.first_evidence_s:.1f} s",
            )


def ranks_awaited(state: JobState, event: RanksAwaited, now_s: float) -> None:
    """Note which running ranks the others wait for."""
    if event.text is None:
        state.suspicions.running = None
    else:
        since_s = now_s - event.waited_s
        until_s = since_s + script_timeout_s(state) if state.transparent else math.inf
        # A wait that has outlasted every timeout has none, like the one for the last rank to exit.
        note_running_wait(state, Awaited(event.text, since_s, until_s if until_s > now_s else math.inf))


def note_running_wait(state: JobState, wait: Awaited) -> None:
    state.suspicions.running = wait
    state.suspicions.running_at_step = state.progress.published


def give_up_worker(state: JobState, report: WorkerSuspected, now_s: float) -> None:
    """Kill a suspected worker, and open an incident if it runs a rank. Call it only when the rule says so."""
    worker = state.members.workers[report.worker]
    if state.lifecycle.finishing:
        state.kill(worker.number, report.reason)
        return
    if state.config.observe:
        observe_suspect(state, worker, report, now_s)
        return
    text = f"is considered failed: {report.reason}"
    if state.is_member(worker.number):
        kind = None if report.evidence.get("state") in (STOPPED, BLOCKED_IN_KERNEL) else "hang"
        member_lost(state, worker, "suspicion", text, now_s, report.first_evidence_s, kind)
        if state.incident is not None:
            state.incident.evidence[str(worker.number)] = dict(report.evidence)
    else:
        state.log(f"{state.name(worker.number)} {text}; replacing it, no rank is affected", "warning")
    if state.phase is not JobPhase.OVER:
        state.kill(worker.number, report.reason)
