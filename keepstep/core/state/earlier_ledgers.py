"""Derive the fields for causes from the sentences in ledgers of releases 0.1.0 to 0.5.0.

Only entries that lack a field are parsed. Later releases always write it, if only as null, and one ledger can have
entries of both kinds. The texts here are those that the releases wrote, so they must not follow today's wording.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from keepstep.core.causes import EndCause, KilledBy
from keepstep.core.state.incident import ITEM_NOTE, SUSPICION
from keepstep.core.state.scheduling.migrations import DRAIN_PREFIX, POLICY

_DECLARED_LOST = " was declared lost: "
_POLICY_REASON = re.compile(rf"{_DECLARED_LOST}(.*) at step \d+ \(generation \d+\)$")
_STALLED_GPU = "is considered failed (a kernel is stuck"
_INACTIVE_RANK = "no CPU, I/O or collective activity"
_OUT_OF_MEMORY = "the kernel ran out of memory"
_UNSAVED = "the last step could not be saved"
# By the end entry's `by`, the patterns with which its reason may begin.
_END_CAUSES = {
    "stop": {
        EndCause.TIME_LIMIT: "stopped because the time limit is near",
        EndCause.PREEMPTED: "stopped because the job is preempted",
        EndCause.NODES_MISSING: r"stopped because (the batch host \S+ is lost|no node (is running|has joined))",
    },
    "usage": {
        EndCause.AGENT_FAILED: "the agent failed: ",
        EndCause.CHECKPOINTS_UNLOADABLE: "no checkpoint in .* can be loaded",
    },
}

_Body = Mapping[str, Any]


class EntryUpgrader:
    """Adds the missing fields to copies of one ledger's entries. It must see them in order."""

    def __init__(self) -> None:
        self._decision_count = 0
        self._decisions: dict[str, int] = {}  # the number of the policy's latest decision, by its reason
        self._drained_by: dict[str, str] = {}  # the latest requester, by node

    def upgrade(self, kind: str, body: _Body) -> _Body:
        """Return the body of an entry, with the fields that today's controller would have written."""
        match kind:
            case "note":
                return self._upgrade_note(body)
            case "incident" | "incident_phase" | "incident_closed":
                return self._upgrade_incident(body)
            case "end":
                return _upgrade_end(body)
        return body

    def _upgrade_note(self, body: _Body) -> _Body:
        if "decision" in body:
            return body
        match body.get("about"):
            case "policy":
                self._decision_count += 1
                if not body.get("dry_run"):
                    self._decisions[str(body["reason"])] = self._decision_count
                return {**body, "decision": self._decision_count}
            case "drain":
                self._drained_by[str(body["node"])] = str(body.get("by"))
                return self._upgrade_request(body)
            case "move":
                return self._upgrade_request(body)
            case about if about == ITEM_NOTE and body["key"] == "victims":
                return {**body, "item": self._upgrade_victim(body["item"])}
        return body

    def _upgrade_incident(self, body: _Body) -> _Body:
        victims = body.get("victims") or ()
        evidence = dict(body.get("evidence") or {})
        if moves := evidence.get("moves"):
            evidence["moves"] = [self._upgrade_request(move) for move in moves]
        if victims and all(map(_was_called_inactive, victims)):
            evidence.setdefault(SUSPICION, {"symptom": "inactive", "timed_out": False})
        return {**body, "victims": [self._upgrade_victim(victim) for victim in victims], "evidence": evidence}

    def _upgrade_request(self, request: _Body) -> _Body:
        """Upgrade a drain or a migration. A user's request that merely quotes a decision has none."""
        if "decision" in request:
            return request
        requester = str(request.get("by"))
        if requester.startswith(DRAIN_PREFIX):
            requester = self._drained_by.get(requester.removeprefix(DRAIN_PREFIX), requester)
        # The decision's reason stands alone, or after a prefix that ends with a colon.
        reason = str(request.get("reason"))
        decision = self._decisions.get(reason) or self._decisions.get(reason.partition(": ")[2])
        return {**request, "decision": decision if requester == POLICY else None}

    def _upgrade_victim(self, victim: _Body) -> _Body:
        if "killed_by" in victim:
            return victim
        reason = str(victim.get("reason"))
        killed_by = decision = None
        match victim.get("cause"):
            case "hardware" if _DECLARED_LOST in reason:
                killed_by = KilledBy.POLICY
                if quoted := _POLICY_REASON.search(reason):
                    decision = self._decisions.get(quoted[1])
            case "hardware" if _STALLED_GPU in reason:
                killed_by = KilledBy.STALL_WATCH
            case "death" if _OUT_OF_MEMORY in reason:
                killed_by = KilledBy.OOM_KILLER
        return {**victim, "killed_by": killed_by, "decision": decision}


def _was_called_inactive(victim: _Body) -> bool:
    is_earlier_suspect = "killed_by" not in victim and victim.get("cause") == "suspicion"
    return is_earlier_suspect and _INACTIVE_RANK in str(victim.get("reason"))


def _upgrade_end(body: _Body) -> _Body:
    if "cause" in body:
        return body
    reason = str(body.get("reason", ""))
    patterns = _END_CAUSES.get(str(body.get("by")), {})
    cause = next((cause for cause, pattern in patterns.items() if re.match(pattern, reason)), None)
    return {**body, "cause": cause, "save_failed": _UNSAVED in reason}
