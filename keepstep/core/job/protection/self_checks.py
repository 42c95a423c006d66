"""Decide whether a failure would be recovered. A failed self-check disables protection but never stops
training.

A rank whose state record cannot be saved could not be recovered bit-exactly, so its death ends the job as it
would without Keepstep. The other ranks stay protected. If replicas differ, no copy can be trusted and the
whole job is unprotected.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

from keepstep.core.events import FingerprintTaken, SelfCheckFailed, SelfCheckPassed
from keepstep.core.failure_reports import LOOP, NODE_FILES, SCRIPT
from keepstep.core.job.protection.replica_rules import fingerprint_seen
from keepstep.core.job.protection.script_restarts import failure_outcome, with_outcome
from keepstep.core.state.incident import RECOVERY_FAILED
from keepstep.core.state.job_state import JobState
from keepstep.core.state.launch import STEPS_UNKNOWN
from keepstep.core.text import counted

_CONSEQUENCES = {
    NODE_FILES: "a recovery may need another node",
    LOOP: "a failure would restart the script",
    SCRIPT: "a failure would end the job",
}
_AVOID_COST = "To run without Keepstep's remaining cost instead, pass --no-transparent"
MAX_LOGGED_PASSES = 16  # while more ranks are unprotected, a check that passes is only written to the ledger


@dataclass(frozen=True, slots=True, kw_only=True)
class Protection:
    """The protection status. If `on` is False, `ranks` lists the unprotected ranks, and empty means all.

    While `starting`, the script is still expected to choose a mode, so `on` being False is no fault.
    With `tries_recovery`, a failure is given to a spare although protection is off.
    """

    on: bool
    starting: bool = False
    reason: str = ""
    ranks: tuple[int, ...] = ()
    tries_recovery: bool = False


def protection(state: JobState) -> Protection:
    """Return the protection status of the newest generation."""
    if state.config.observe:
        return Protection(on=False, reason="observe mode: failures are recorded but not recovered")
    launch = state.members.launch
    if launch.obstacle or (launch.ranks and not launch.init_called and not state.generations):
        return Protection(on=False, starting=launch.notice_at_s is not None, reason=why_no_mode(state))
    if state.protection.divergence:
        return Protection(on=False, reason=state.protection.divergence)
    if why := why_check_fails(state, SCRIPT):
        return Protection(on=False, reason=_with_advice(state, why))
    if why := why_check_fails(state, LOOP):
        return Protection(on=False, reason=why)
    newest = None if state.lifecycle.restarting else state.newest
    failing = {
        state.member_ranks[worker]: reason
        for worker, reasons in state.protection.self_checks.items()
        for reason in _fatal_reasons(reasons)[:1]
        if newest is not None and worker in state.member_ranks
    }
    if not failing and (why := state.verification.why_unrestorable() or why_check_fails(state, NODE_FILES)):
        return Protection(on=False, reason=why, tries_recovery=True)
    if not failing:
        return Protection(on=True)
    first = min(failing)
    reason = f"rank {first}: {failing[first]}"
    if len(failing) > 1:
        reason = f"{reason.rstrip('.')} (and {counted(len(failing) - 1, 'more rank')})"
    return Protection(on=False, reason=reason, ranks=tuple(sorted(failing)))


def _with_advice(state: JobState, reason: str) -> str:
    """Complete the reason for which protection has ended for good. The job still has Keepstep's process groups."""
    return f"{reason.rstrip('.')}. {_AVOID_COST}" if state.transparent else reason


def unprotected_members(state: JobState) -> Iterator[int]:
    """Yield the members whose failed checks rule out their recovery. Unlike `protection`, this can stop early."""
    for worker, failing in state.protection.self_checks.items():
        if worker in state.member_ranks and _fatal_reasons(failing):
            yield worker


def is_unprotected(state: JobState, worker: int) -> bool:
    """Return whether a worker's failed checks rule out its recovery."""
    return bool(_fatal_reasons(state.protection.self_checks.get(worker, {})))


def _fatal_reasons(failing: Mapping[str, str]) -> list[str]:
    """Return the reasons of a worker's failed checks that rule out its recovery."""
    return [reason for check, reason in failing.items() if check != NODE_FILES]


def why_no_mode(state: JobState) -> str:
    """Return why a job whose workers have not chosen a mode is unprotected."""
    config = state.config
    if obstacle := state.members.launch.obstacle:
        return obstacle
    if config.transparent:
        return (
            "the processes that Keepstep started have called neither init_process_group nor keepstep.init()"
        )
    because = f", and {config.not_transparent_because}" if config.not_transparent_because else ""
    return f"the script has not called keepstep.init(){because}"


def why_check_fails(state: JobState, check: str) -> str | None:
    """Return why `check` fails on some member of the newest generation, or None."""
    for worker, failing in state.protection.self_checks.items():
        if check in failing and state.is_member(worker):
            return failing[check]
    return None


def count_lost_steps(state: JobState) -> None:
    """Charge the open incident with all updates so far: the job restarts or ends."""
    if state.incident is not None:
        workers = state.members.workers
        steps = (workers[number].step for number in state.member_ranks if number in workers)
        state.incident.steps_lost = max(state.incident.steps_lost, state.progress.published, *steps)
        if state.protection.no_commit_reason:
            state.incident.evidence[STEPS_UNKNOWN] = True


def why_unrecoverable(state: JobState, gone: Sequence[int]) -> str | None:
    """Return why the death of these members cannot be recovered, or None if it can."""
    found = protection(state)
    concerns_others = bool(found.ranks) and not any(is_unprotected(state, number) for number in gone)
    if found.on or found.tries_recovery or concerns_others:
        return None
    return found.reason


def why_not_recovered(state: JobState, why: str) -> str:
    """Return why a failure is not recovered. The open incident notes if that is despite protection."""
    if not protection(state).on and why != state.recovery.unrestorable:
        return f"protection is off ({why})"
    if state.incident is not None:
        state.incident.evidence[RECOVERY_FAILED] = why
    return f"the recovery failed: {why}"


def self_check_failed(state: JobState, event: SelfCheckFailed) -> None:
    """Record a failed self-check. It is logged once until it passes again."""
    failing = state.protection.self_checks.setdefault(event.worker, {})
    known = event.check in failing
    announced = event.check in _CONSEQUENCES and why_check_fails(state, event.check) is not None
    # Ranks run the same code, so a variable is usually a problem on all.
    if state.transparent and not announced:
        announced = why_check_fails(state, event.check) == event.reason
    failing[event.check] = event.reason
    if known or event.worker not in state.members.workers:
        return
    _note(state, event.worker, event.check, event.reason)
    state.mirrors.review_sharing(state.member_ranks.get(event.worker))
    if not announced:
        if event.check == SCRIPT:
            state.mirrors.review_all()
        name = state.name(event.worker)
        consequence = _CONSEQUENCES.get(event.check, "its failure would end the job")
        if state.transparent and event.check != NODE_FILES and (outcome := failure_outcome(state)):
            consequence = f"{'a' if event.check == SCRIPT else 'its'} failure {outcome}"
        if state.config.retries_nan and event.check != NODE_FILES:
            consequence = f"--on-nan retry cannot repeat a step, and {consequence}"
        reason = _with_advice(state, event.reason) if event.check == SCRIPT else event.reason
        state.log(f"protection off: {name}: {reason.rstrip('.')}. Training continues; {consequence}", "error")


def self_check_passed(state: JobState, event: SelfCheckPassed) -> None:
    """Record that a previously failed self-check passes again."""
    failing = state.protection.self_checks.get(event.worker, {})
    if failing.pop(event.check, None) is None:
        return
    if not failing:
        del state.protection.self_checks[event.worker]  # the table is scanned after every event
    _note(state, event.worker, event.check, "")
    state.mirrors.review_sharing(state.member_ranks.get(event.worker))
    if next(islice(unprotected_members(state), MAX_LOGGED_PASSES, None), None) is not None:
        return
    if event.check == LOOP and why_check_fails(state, LOOP):
        return  # logged once, when the last rank has entered the loop
    still = protection(state)
    outcome = "protection is on again" if still.on else f"protection stays off: {still.reason}"
    what = "run.steps() has started" if event.check == LOOP else f"its {event.check} check passes again"
    state.log(f"{state.name(event.worker)}: {what}; {outcome}")


def fingerprint_taken(state: JobState, event: FingerprintTaken) -> None:
    """Compare a rank's digest with its replicas'. A mismatch disables protection: either copy may be wrong."""
    if not state.is_member(event.worker):
        return
    fingerprint_seen(state, event)
    rank = state.rank_of(event.worker)
    if rank is not None and event.shard:
        state.protection.shards[rank] = event.shard
    other = state.protection.fingerprints.disagreement(event)
    if other is None:
        return
    text = (
        f"ranks {other.rank} (worker {other.worker}) and {event.rank} (worker {event.worker}) should hold "
        f"the same bytes after step {event.step}, but differ: silent corruption, or state that is not "
        f"replicated"
    )
    body = {"about": "fingerprint", "text": text, "step": event.step, "ranks": [other.rank, event.rank]}
    state.log(text, "error")
    state.persist("note", body)
    if not state.protection.divergence and not state.config.observe:
        state.log(
            with_outcome(
                state, "protection off: a replacement could copy corrupted state. Training continues"
            ),
            "error",
        )
    state.protection.divergence = state.protection.divergence or text


def _note(state: JobState, worker: int, check: str, reason: str) -> None:
    body = {"about": "self_check", "worker": worker, "check": check, "reason": reason}
    state.persist("note", body)
