"""Rules that keep one rank's failure from being blamed on the GPUs of its peers.

A rank that fails during an NVLink transfer breaks its peers' CUDA contexts, and their GPUs log Xids. A faulty GPU
gives the same error, and the reports arrive in any order. So a victim with such an error (`may_follow_peer`) counts
against its slot only once it is clear that no other victim of the incident explains it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from keepstep.core.events import SignalSeen
from keepstep.core.job.scheduling.node_groups import count_slot_failure
from keepstep.core.policy import xids
from keepstep.core.process_status import is_peer_error
from keepstep.core.state.incident import Victim
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Place

# From an error until the controller has its signal, beyond the signal's own `age_s`.
SIGNAL_DELAY_S = 5.0
# The driver logs Xids until the last of the broken contexts has been torn down.
TEARDOWN_S = 30.0


def count_unexplained_failures(state: JobState, now_s: float) -> None:
    """Count the victims of the incident that has just closed, if each has only reported a peer's error."""
    incident = state.recovery.take_closed_incident()
    if incident is None or state.phase.is_past_training:
        return
    if all(victim.may_follow_peer for victim in incident.victims):
        _count(state, incident.victims, now_s, is_repeated=False)


def count_repeated_failures(state: JobState, now_s: float) -> None:
    """Count the members that have failed like their predecessors on the same slots, unless a peer explains that too.

    Call it before ranks are placed. On a broken GPU, they would fail until the job gives up.
    """
    victims = [] if state.incident is None else state.incident.victims
    current = [victim for victim in victims if state.is_member(victim.worker)]
    if not all(victim.may_follow_peer for victim in current):
        return
    failures = Counter(_place_of(state, victim) for victim in victims if victim.may_follow_peer)
    repeated = [victim for victim in current if failures[_place_of(state, victim)] > 1]
    _count(state, repeated, now_s, is_repeated=True)


def _count(state: JobState, victims: Sequence[Victim], now_s: float, *, is_repeated: bool) -> None:
    for victim in victims:
        if victim.node not in state.members.slots:
            continue
        # Of several victims, any one may have broken the others.
        is_proven = len(victims) == 1 and victim.cause == "hardware" and not is_peer_error(victim.reason)
        is_conclusive = is_repeated or (is_proven and victim.killed_by is None)
        worker = state.members.workers[victim.worker]
        count_slot_failure(state, worker, now_s, conclusive=is_conclusive, proven=is_proven)


def _place_of(state: JobState, victim: Victim) -> Place:
    return victim.node, state.members.workers[victim.worker].slot


def failure_behind(state: JobState, signal: SignalSeen, seen_s: float) -> Victim | None:
    """Return the victim whose failure explains a signal that arrived at `seen_s`, or None."""
    incident = state.incident or state.recovery.last_incident
    if incident is None or not xids.may_follow_peer(signal):
        return None
    on_node = [victim for victim in incident.victims if victim.node == signal.node]
    has_failed_first = any(
        victim.cause == "hardware"
        and not victim.may_follow_peer
        and _place_of(state, victim) == (signal.node, signal.slot)
        for victim in on_node
    )
    if not on_node or has_failed_first:
        return None
    # The victim may be on another node, because an NVLink domain can span several.
    for victim in incident.victims:
        if victim.may_follow_peer or victim.lost_s is None:
            continue
        if -SIGNAL_DELAY_S <= seen_s - victim.lost_s <= TEARDOWN_S + signal.age_s:
            return victim
    return None


def may_concern_earlier_worker(state: JobState, signal: SignalSeen, seen_s: float) -> bool:
    """Return whether a signal about a process may have occurred before the last worker left its slot.

    No source tells exactly when an Xid occurred. If it concerns the new worker after all, that one fails by itself.
    """
    if signal.slot is None or not xids.is_about_process(signal):
        return False
    exited_s = state.recovery.last_exit_s.get((signal.node, signal.slot))
    return exited_s is not None and seen_s - signal.age_s - SIGNAL_DELAY_S <= exited_s
