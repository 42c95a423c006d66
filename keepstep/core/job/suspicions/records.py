"""Record in the ledger which recoveries began without proof, and which of those turned out to be needless."""

from __future__ import annotations

from keepstep.core.detection.rule import Observation
from keepstep.core.events import AgentJoined
from keepstep.core.state.incident import REFUTED_NOTE, SUSPICION
from keepstep.core.state.job_state import JobState
from keepstep.core.state.suspicions import GivenUpNode


def record_suspicion(state: JobState, observation: Observation, now_s: float, *, timed_out: bool) -> None:
    """Mark the open incident as caused by this observation, unless an earlier one has caused it."""
    incident = state.incident
    if incident is not None and SUSPICION not in incident.evidence:
        incident.first_evidence_s = min(incident.first_evidence_s, observation.since_s)
        incident.evidence[SUSPICION] = {
            "symptom": observation.symptom.value,
            "waited_s": now_s - observation.since_s,
            "timed_out": timed_out,
        }
        state.persist("incident_phase", incident.body())


def refute_suspicion(state: JobState, incident: int, reason: str, node: str = "") -> None:
    """Record that the suspicion against `node`, or else against a GPU, was wrong. Other victims may have failed."""
    text = f"the suspicion behind incident {incident} was wrong: {reason}"
    facts = {"incident": incident, "reason": reason, "node": node, "text": text}
    state.persist("note", {"about": REFUTED_NOTE, **facts})
    state.log(text, "warning")


def record_given_up(state: JobState, node: str, given_up: GivenUpNode) -> None:
    """Keep what `refute_if_returned` needs, also for a later controller: the same outage may cause a failover."""
    state.suspicions.given_up[node] = given_up
    state.persist("note", {"about": "node_given_up", "node": node, **given_up._asdict()})


def refute_if_returned(state: JobState, event: AgentJoined, now_s: float) -> None:
    """Refute the suspicion against a node that returns with its workers, while torchrun would still be waiting."""
    given_up = state.suspicions.given_up.pop(event.node, None)
    if (
        given_up is not None
        and now_s < given_up.timeout_at_s
        and not state.all_members.isdisjoint(event.workers)
    ):
        reason = f"node {event.node} has returned with its workers alive"
        refute_suspicion(state, given_up.incident, reason, event.node)
