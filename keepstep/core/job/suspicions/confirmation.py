"""Confirm a decision to replace silent ranks, before it becomes irreversible.

A generation fences the old workers once it is in the ledger, and its commit can take any time. A suspect that returns
meanwhile could train on without its mirror, and those steps would be lost with it. So the controller:

1. commits a note, which shows that it can still commit, and checks the evidence again;
2. interrupts the other ranks, so that no further step can be committed, and checks the evidence once more.

A suspect that is back by then stays. To a worker an interrupt is a failed collective, which the protocol allows at
any time. So it needs no ledger entry, and any later controller reconnects the ranks.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from keepstep.core.actions import InterruptStep
from keepstep.core.job.failures.node_failure import start_probes
from keepstep.core.job.protection.copies import has_state
from keepstep.core.job.suspicions.costs import ranks_of
from keepstep.core.job.suspicions.records import record_suspicion
from keepstep.core.state.job_state import JobState
from keepstep.core.state.recovery import FailureReport
from keepstep.core.state.suspicions import Confirmation, PendingReplacement, Suspect, SuspectKey

EVIDENCE_S = 0.5  # for an agent's next sample, or a round of probes
# A rank that holds the GIL cannot answer an interrupt. Its agent has passed it on, or would be a suspect by now.
ANSWER_TIMEOUT_S = 2.0
INTERRUPT_REASON = "the controller has interrupted the step, because another rank does not respond"


def confirm(
    state: JobState, due: Sequence[Suspect], silent: Collection[SuspectKey], now_s: float
) -> list[Suspect]:
    """Advance the confirmation, and return the suspects to replace now.

    Args:
        due: The suspects that the rule would replace, by the latest evidence.
        silent: All suspects.
    """
    pending = state.suspicions.pending
    if pending is None:
        if due:
            _begin(state, due, now_s)
        return []
    keys = {suspect.key for suspect in pending.suspects}
    due = [suspect for suspect in due if suspect.key in keys]
    if not due or state.progress.published != pending.published:
        _withdraw(state, pending, now_s)
        return []
    waited_s = now_s - pending.stage_since_s
    if pending.stage is Confirmation.COMMIT:  # the caller applies no event before the note is committed
        _gather_evidence(state, pending, Confirmation.EVIDENCE_AFTER_COMMIT, now_s)
    elif pending.stage is Confirmation.INTERRUPTS:
        if not pending.unanswered or now_s >= pending.stage_since_s + ANSWER_TIMEOUT_S:
            _gather_evidence(state, pending, Confirmation.EVIDENCE_AFTER_INTERRUPTS, now_s)
    elif waited_s > ANSWER_TIMEOUT_S:
        # Another commit has held the controller up, and the news of a return may still be in its queue.
        _gather_evidence(state, pending, pending.stage, now_s)
    elif now_s >= pending.stage_since_s + EVIDENCE_S and _are_probed(state, due, pending.stage_since_s):
        has_just_interrupted = not pending.has_interrupted and _interrupt_others(
            state, pending, silent, now_s
        )
        if not has_just_interrupted:
            state.suspicions.pending = None
            return due
    return []


def confirmation_deadline_s(pending: PendingReplacement, now_s: float) -> float:
    """Return when `confirm` must run again if no event arrives."""
    if pending.stage is Confirmation.COMMIT:
        return now_s
    if pending.stage is Confirmation.INTERRUPTS:
        return pending.stage_since_s + ANSWER_TIMEOUT_S
    ready_s = pending.stage_since_s + EVIDENCE_S
    return ready_s if ready_s > now_s else now_s + EVIDENCE_S


def _begin(state: JobState, due: Sequence[Suspect], now_s: float) -> None:
    state.suspicions.pending = PendingReplacement(
        suspects=list(due),
        published=state.progress.published,
        follows_failure=state.has_proven_failure(),
        stage_since_s=now_s,
    )
    text = f"{name_suspects(state, due)} will be replaced unless it responds now"
    state.persist("note", {"about": "suspicion", "text": text})


def name_suspects(state: JobState, suspects: Sequence[Suspect]) -> str:
    key = suspects[0].key
    if isinstance(key, str):
        name = f"node {key}"
    else:
        name = state.name(key) if state.is_member(key) else f"worker {key}"
    return name if len(suspects) == 1 else f"{name} (and {len(suspects) - 1} more)"


def _gather_evidence(state: JobState, pending: PendingReplacement, stage: Confirmation, now_s: float) -> None:
    pending.stage = stage
    pending.stage_since_s = now_s
    for suspect in pending.suspects:
        if isinstance(suspect.key, str) and state.nodes[suspect.key].suspect:
            start_probes(state, state.nodes[suspect.key], now_s)


def _are_probed(state: JobState, suspects: Sequence[Suspect], since_s: float) -> bool:
    """Return whether every node that probes have failed to reach has also failed one that began at `since_s` or later."""
    nodes = (state.nodes[suspect.key] for suspect in suspects if isinstance(suspect.key, str))
    return all(node.probed_s >= since_s for node in nodes if node.missed_by)


def _interrupt_others(
    state: JobState, pending: PendingReplacement, silent: Collection[SuspectKey], now_s: float
) -> bool:
    """Interrupt the responding ranks. Returns False if a returning suspect could not commit a step with them."""
    lost = ranks_of(state, silent)
    if state.checkpoints.last or not any(has_state(state, number) for number in lost):
        return False
    for number in state.member_ranks:
        worker = state.members.workers[number]
        if worker.active and number not in lost and has_state(state, number):
            state.actions.append(InterruptStep(worker=number, reason=INTERRUPT_REASON))
            pending.unanswered.add(worker.node)
    pending.stage = Confirmation.INTERRUPTS
    pending.stage_since_s = now_s
    return bool(pending.unanswered)


def _withdraw(state: JobState, pending: PendingReplacement, now_s: float) -> None:
    """Keep the suspects, and reconnect the ranks if they were interrupted."""
    state.suspicions.pending = None
    remaining = ranks_of(state, (suspect.key for suspect in pending.suspects))
    if not pending.has_interrupted or not remaining or state.phase.is_past_training:
        return
    reason = f"{name_suspects(state, pending.suspects)} did not respond for a while, and stays"
    if state.incident is None:
        state.open_incident("complaint", reason, now_s, None, None)
    state.recovery.add_report(
        FailureReport(worker=min(remaining), reason=reason, failed_s=now_s, seen_s=now_s, until_s=now_s)
    )
    if not pending.follows_failure:
        record_suspicion(state, pending.suspects[0].observation, now_s, timed_out=False)
