"""The words for an incident, which the console, `keepstep status`, `keepstep incidents` and the dashboard share.

The ledger stores reasons that name workers, generations and the policy's rules. Programs read those, so they are
reworded only here, for display. An `incident` is a body from the ledger, of any release, with its `state`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from keepstep.core.state.incident import RECOVERED, RECOVERY_FAILED, loss_is_upper_bound
from keepstep.core.state.launch import STEPS_UNKNOWN
from keepstep.core.text import counted, name_ranks

# Each pattern matches a part of a stored reason.
_REWORDINGS = (
    (re.compile(r"\b(rank \d+): worker \d+ "), r"\1 "),
    (re.compile(r"\b(at step \d+) \(generation \d+\)"), r"\1"),
    (re.compile(r"before step \d+ was published"), "before protection began"),
)
# The reason of a policy's decision, as `keepstep.core.policy.engine` writes it.
_POLICY_REASON = re.compile(
    r"[^\s:]+: (?P<signal>.+?) on (?P<place>.+?), seen by .+?(?: \((?P<why>[^()]+)\))?", re.DOTALL
)
WHOLE_NODE_PREFIX = "its whole node is migrating: "
_RESUMED = {
    "rebuilt": "restored from live copies",
    "moved": "migrated",
    "same_map": "resumed with the same workers",
    "restarted_in_setup": "restarted the script",
    "rollback": "rolled back",
    "degraded": "restarted on fewer nodes",
    "grown": "restarted on more nodes",
}
_NOT_RESUMED = {
    "unresolved": "not resolved",
    "observed": "observed only",
    "after_training": "not recovered: all steps had finished",
    "unprotected": "not recovered: protection was off",
}


def plain_reason(reason: str) -> str:
    """Reword a failure's reason without workers and generations: "rank 1 was killed by SIGKILL at step 7"."""
    for pattern, replacement in _REWORDINGS:
        reason = pattern.sub(replacement, reason)
    return reason


def plain_migration_reason(reason: str) -> str:
    """Reword a migration's reason without the names of the policy's rule and source."""
    reason = reason.removeprefix(WHOLE_NODE_PREFIX)
    if (decision := _POLICY_REASON.fullmatch(reason)) is None:
        return reason
    if decision["why"]:
        return f"{decision['why']} ({decision['place']})"
    return f"{decision['signal']} on {decision['place']}"


def incident_title(incident: Mapping[str, Any]) -> str:
    """Say what failed, or which ranks migrate and why."""
    moves = (incident.get("evidence") or {}).get("moves")
    if not moves or incident.get("cause") != "migration":
        return plain_reason(incident.get("reason", ""))
    ranks_by_reason: defaultdict[str, list[int]] = defaultdict(list)
    for move in moves:
        ranks_by_reason[plain_migration_reason(move["reason"])].append(move["rank"])
    return "; ".join(
        f"{name_ranks(sorted(ranks))} {'migrate' if ranks[1:] else 'migrates'}: {reason}"
        for reason, ranks in ranks_by_reason.items()
    )


def format_outcome(incident: Mapping[str, Any]) -> str:
    """Give the result with its time, lost steps and exactness; in observe mode, the action that was skipped."""
    outcome = describe_resolution(incident)
    if would := skipped_action(incident):
        return f"{outcome}: {would}"
    if incident["state"] == "open":
        return outcome
    if (total_s := incident.get("total_s")) is not None:
        outcome += f" in {total_s:.2f} s" if incident.get("resolution") in _RESUMED else f" ({total_s:.2f} s)"
    costs = (
        describe_loss(incident),
        f"{incident.get('steps_recomputed', 0)} recomputed",
        exactness(incident),
    )
    return f"{outcome}: {', '.join(filter(None, costs))}"


def describe_resolution(incident: Mapping[str, Any]) -> str:
    """Say how an incident has ended, or that it is open."""
    resolution = str(incident.get("resolution") or "closed")
    if incident["state"] == "open":
        return "open"
    if resolution == "rebuilt" and incident.get("rebuilt_from_mirrors"):
        return "rebuilt from mirrors"
    if has_recovery_failed(incident):
        return "not recovered: the recovery failed"
    return _RESUMED.get(resolution) or _NOT_RESUMED.get(resolution, resolution)


def describe_loss(incident: Mapping[str, Any]) -> str:
    """Count the finished steps that an incident has lost: "0 steps lost", "at most 40 steps lost"."""
    evidence = incident.get("evidence") or {}
    if evidence.get(STEPS_UNKNOWN):
        return "an unknown number of steps lost"
    lost = int(incident.get("steps_lost", 0))
    bound = "at most " if lost and loss_is_upper_bound(evidence) else ""
    return f"{bound}{counted(lost, 'step')} lost"


def exactness(incident: Mapping[str, Any]) -> str | None:
    """Say whether training continued bit for bit. Returns None if it did not continue from the ranks' state."""
    resolution = incident.get("resolution")
    if incident["state"] != "closed" or resolution not in (*RECOVERED, "rollback"):
        return None
    if resolution in RECOVERED and incident.get("bit_exact"):
        return "exact"
    # `bit_exact` is false after every rollback, although nothing has compared the steps.
    is_known = resolution in RECOVERED and "bit_exact" in incident and "unverified" not in incident
    return "not exact" if is_known or incident.get("inexact_reason") else "exactness unverified"


def why_not_exact(incident: Mapping[str, Any]) -> str | None:
    """Return the recorded reason why `exactness` is not "exact", or None."""
    if incident["state"] != "open" and exactness(incident) in (None, "exact"):
        return None
    return incident.get("inexact_reason") or incident.get("unverified") or None


def skipped_action(incident: Mapping[str, Any]) -> str:
    """Return the action that observe mode decided on but did not take."""
    return str((incident.get("would") or {}).get("text", ""))


def has_recovery_failed(incident: Mapping[str, Any]) -> bool:
    """Return whether the job was protected until a failure that ended it."""
    return incident.get("resolution") == "unprotected" and RECOVERY_FAILED in (incident.get("evidence") or {})
