"""Classify a failure's cause, outcome and cost from the ledger alone, so that anyone can reproduce the
result.

The documentation of the guarantee lists these rules in the same order. When in doubt, a failure counts and is
covered by the guarantee. Only failures that the script demonstrably caused are excluded. The values of
`Cause` and `Outcome`, and the strings matched here, appear in ledgers and reports and cannot change.
"""

from __future__ import annotations

import enum
import re
import signal
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.process_status import OUT_OF_MEMORY
from keepstep.core.state.incident import SCRIPT_ERROR
from keepstep.core.state.migrations import POLICY

HIGH, MEDIUM, LOW = "high", "medium", "low"
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
SAME_FAILURES = 3  # this many identical failures at one step, on several slots, indicate a script bug
TEARDOWN_S = 30.0  # Slurm's KillWait
MAX_RECOMPUTED = 1  # the interrupted step, which no rank had committed
SETUP_STEPS = 2
_APPLICATION_XIDS = (13, 31, 43, 45)
_XID = re.compile(r"Xid \([^)]*\): (\d+)")
_HARDWARE_ERROR = re.compile(r"machine check|hardware error|uncorrect", re.IGNORECASE)


class Cause(enum.StrEnum):
    HARDWARE = "hardware"
    NETWORK = "network"
    HOST = "host"
    SOFTWARE = "software of the user"
    SCHEDULER = "scheduler"
    OPERATOR = "operator"
    UNKNOWN = "unknown"


class Outcome(enum.StrEnum):
    MIGRATED = "live migration"
    REPLICA = "rebuilt from a replica"
    BUDDY = "buddy memory"
    RECONNECTED = "connected anew, nobody was lost"
    AFTER_TRAINING = "after the last step"
    DEGRADED = "degraded"
    RESTARTED = "started again in setup"
    ROLLBACK = "rollback"
    OBSERVED = "only observed"
    LOST = "lost"
    OPEN = "being repaired"


# By the ledger's `resolution` value. No version writes `buddy` or `degraded` yet.
OUTCOMES = {
    "moved": Outcome.MIGRATED,
    "rebuilt": Outcome.REPLICA,
    "buddy": Outcome.BUDDY,
    "same_map": Outcome.RECONNECTED,
    "after_training": Outcome.AFTER_TRAINING,
    "degraded": Outcome.DEGRADED,
    "restarted_in_setup": Outcome.RESTARTED,
    "rollback": Outcome.ROLLBACK,
    "observed": Outcome.OBSERVED,
    "unprotected": Outcome.LOST,
    "unresolved": Outcome.LOST,
}
LOSSLESS_OUTCOMES = (
    Outcome.MIGRATED,
    Outcome.REPLICA,
    Outcome.BUDDY,
    Outcome.RECONNECTED,
    Outcome.AFTER_TRAINING,
)


@dataclass(slots=True, kw_only=True)
class FailureRecord:
    """Everything that a ledger records about one failure.

    Attributes:
        incident: Its last incident entry, or empty if the job ended without one.
        end: The job's end entry, if this failure ended the job.
        health: The signal that the policy acted on.
        kernel: Kernel log lines from the affected nodes.
        places: Worker -> (node, slot).
        step_s: The average step time before the failure.
        uncounted_s: Training time before a ledger that stops without an end entry. The number of steps is
            unknown.
    """

    number: int | None
    time_s: float
    entries: list[int]
    incident: Mapping[str, Any] = field(default_factory=dict)
    closed: bool = False
    end: Mapping[str, Any] = field(default_factory=dict)
    health: Mapping[str, Any] = field(default_factory=dict)
    blame: Mapping[str, Any] = field(default_factory=dict)
    kernel: Sequence[str] = ()
    folders: Sequence[str] = ()
    places: Mapping[int, tuple[str, int]] = field(default_factory=dict)
    world_size: int = 0
    step_s: float = 0.0
    uncounted_s: float = 0.0
    corrections: list[Mapping[str, Any]] = field(default_factory=list)

    @property
    def victims(self) -> Sequence[Mapping[str, Any]]:
        return self.incident.get("victims") or ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Classification:
    """The classification of one failure.

    Attributes:
        because: The evidence for the cause.
        counted: It counts as a failure.
        supported: The guarantee covers it.
        unverified: Why a recovery in transparent mode is not known to be exact. It still counts as resolved.
        wasted_gpu_s: Assumes one GPU per rank.
        at_most: The losses are upper bounds, because the ledger does not know the script's own checkpoints.
            If `steps_lost` is also 0, an unknown number of steps was lost.
    """

    cause: Cause
    confidence: str
    because: str
    outcome: Outcome
    counted: bool
    supported: bool
    resolved: bool
    unverified: str
    steps_lost: int
    steps_recomputed: int
    stalled_s: float
    wasted_gpu_s: float
    at_most: bool


def classify(record: FailureRecord) -> Classification:
    """Return a failure's cause, outcome and cost, and whether it counts."""
    recorded = _cause(record)
    cause, confidence, because = _corrected(record) or recorded
    outcome = _outcome(record)
    lost, again = int(record.incident.get("steps_lost", 0)), int(record.incident.get("steps_recomputed", 0))
    at_most = outcome in (Outcome.LOST, Outcome.ROLLBACK, Outcome.OBSERVED)
    if outcome in (Outcome.LOST, Outcome.OBSERVED):
        lost = max(lost, int(record.end.get("steps", 0)))
    stalled_s = float(record.incident.get("total_s") or 0.0)
    unverified = str(record.incident.get("unverified", "")) if outcome in LOSSLESS_OUTCOMES else ""
    exact = bool(record.incident.get("bit_exact", True) or unverified)
    denied = any(one.get("resolved") is False for one in record.corrections)
    return Classification(
        cause=cause,
        confidence=confidence,
        because=because,
        outcome=outcome,
        counted=_is_failure(record, {recorded[0], cause}, outcome, denied=denied),
        supported=not (cause is Cause.SOFTWARE and confidence == HIGH) and outcome is not Outcome.OBSERVED,
        resolved=outcome in LOSSLESS_OUTCOMES
        and not lost
        and again <= MAX_RECOMPUTED
        and exact
        and not denied,
        unverified=unverified,
        steps_lost=lost,
        steps_recomputed=again,
        stalled_s=stalled_s,
        wasted_gpu_s=record.world_size * (stalled_s + (record.uncounted_s or lost * record.step_s)),
        at_most=at_most and (lost > 0 or record.uncounted_s > 0),
    )


def _is_failure(record: FailureRecord, causes: Set[Cause], outcome: Outcome, *, denied: bool) -> bool:
    """Return whether it counts as a failure. Requested stops and successful requested migrations do not.

    `causes` holds both the recorded and the corrected cause, so a correction cannot remove a failure.
    `denied` means that a correction marks it as unresolved.
    """
    if outcome is Outcome.OPEN:
        return False
    stopped = record.end.get("by") == "stop"
    if not record.incident:
        return not stopped
    if stopped and outcome is Outcome.LOST:
        return not _torn_down(record)
    planned = record.incident.get("cause") == "migration" and not record.victims
    slow = record.health.get("source") == "straggler"
    wanted = causes == {Cause.OPERATOR} or slow
    return not (planned and outcome is Outcome.MIGRATED and wanted and not denied)


def _torn_down(record: FailureRecord) -> bool:
    """Return whether the incident was only a side effect of stopping the job, and did not begin long before."""
    matching = all(-(victim.get("status") or 0) in STOP_SIGNALS for victim in record.victims)
    return matching and float(record.incident.get("total_s") or 0.0) <= TEARDOWN_S


def _outcome(record: FailureRecord) -> Outcome:
    if not record.incident:
        return Outcome.LOST
    if not record.closed:
        return Outcome.OPEN
    found = OUTCOMES.get(str(record.incident.get("resolution")), Outcome.LOST)
    if found is Outcome.AFTER_TRAINING and record.end.get("exit_code", 0):
        return Outcome.LOST  # the script's code after the last step did not complete
    return found


# ---- the cause ------------------------------------------------------------------------------------

Finding = tuple[Cause, str, str]
_CAUSE_BY_SOURCE = {
    "infiniband": Cause.NETWORK,
    "slurm": Cause.SCHEDULER,
    "kubernetes": Cause.SCHEDULER,
    "host": Cause.HOST,
}


def _corrected(record: FailureRecord) -> Finding | None:
    """Return the latest corrected cause. Its confidence is MEDIUM, so it cannot exclude a failure."""
    matching = [one for one in record.corrections if one.get("cause") in list(Cause)]
    if not matching:
        return None
    return (
        Cause(str(matching[-1]["cause"])),
        MEDIUM,
        f"corrected by {matching[-1].get('by')}: {matching[-1].get('reason')}",
    )


def _cause(record: FailureRecord) -> Finding:
    """Apply the first matching rule, from the strongest evidence to the weakest."""
    if not record.incident:
        return _cause_of_end(record.end)
    if record.health:
        cause = _CAUSE_BY_SOURCE.get(str(record.health.get("source")), Cause.HARDWARE)
        confidence = LOW if record.health.get("source") == "straggler" else HIGH
        return (
            cause,
            confidence,
            f"{record.health.get('source')}: {record.health.get('kind')} {record.health.get('detail', '')}",
        )
    if (record.incident.get("evidence") or {}).get(SCRIPT_ERROR):
        return Cause.SOFTWARE, HIGH, str(record.incident.get("reason", ""))
    if (again := _repeated_failure(record)) is not None:
        return again
    for line in record.kernel:
        xid = _XID.search(line)
        if (xid and int(xid[1]) not in _APPLICATION_XIDS) or _HARDWARE_ERROR.search(line):
            return Cause.HARDWARE, MEDIUM, f"kernel log: {line}"
    if record.blame.get("kind") in ("mismatch", "deadlock"):
        return Cause.SOFTWARE, MEDIUM, str(record.blame.get("text"))
    reason, kind = str(record.incident.get("reason", "")), record.incident.get("cause")
    if kind == "migration" and record.victims:  # the migration was requested, but its target's death was not
        reason, kind = str(record.victims[0].get("reason", "")), record.victims[0].get("cause")
    match kind:
        case "migration":
            return _cause_of_migration(record, reason)
        case "hardware":
            return Cause.HARDWARE, MEDIUM, reason
        case "node":
            return Cause.HOST, MEDIUM, reason
        case "complaint":
            return Cause.NETWORK, MEDIUM, reason
        case "suspicion":
            return _cause_of_suspicion(record, reason)
        case "death":
            return _cause_of_death(record.victims[0] if record.victims else {}, reason)
    return Cause.UNKNOWN, LOW, reason


def _cause_of_end(end: Mapping[str, Any]) -> Finding:
    """Classify a job that failed without an incident."""
    reason, by = str(end.get("reason", "")), end.get("by")
    if by == "script" or (by == "usage" and int(end.get("steps", 0)) <= SETUP_STEPS):
        return Cause.SOFTWARE, HIGH, reason
    return (Cause.OPERATOR, HIGH, reason) if by == "stop" else (Cause.UNKNOWN, LOW, reason)


def _repeated_failure(record: FailureRecord) -> Finding | None:
    """Detect identical failures at one step on several slots. SIGKILL is excluded, since it comes from
    outside.
    """
    same: dict[tuple[Any, ...], list[int]] = {}
    for victim in record.victims:
        if victim.get("status") != -signal.SIGKILL and victim.get("cause") in ("death", "hardware"):
            key = (victim.get("rank"), victim.get("step"), victim.get("cause"), victim.get("status"))
            same.setdefault(key, []).append(int(victim["worker"]))
    for (rank, step, *_), workers in same.items():
        places = {record.places.get(worker) for worker in workers}
        if len(workers) >= SAME_FAILURES and len(places) > 1:
            text = f"rank {rank} failed {len(workers)} times at step {step}, on {len(places)} slots"
            return Cause.SOFTWARE, HIGH, text
    return None


def _cause_of_migration(record: FailureRecord, reason: str) -> Finding:
    moves = (record.incident.get("evidence") or {}).get("moves") or [{}]
    by = str(moves[0].get("by", ""))
    if by == "its agent":
        return Cause.SCHEDULER, HIGH, reason
    return (Cause.HARDWARE, MEDIUM, reason) if by == POLICY else (Cause.OPERATOR, HIGH, reason)


def _cause_of_suspicion(record: FailureRecord, reason: str) -> Finding:
    worker = str(record.victims[0]["worker"]) if record.victims else ""
    state = ((record.incident.get("evidence") or {}).get(worker) or {}).get("state")
    if state == "T":
        return Cause.OPERATOR, MEDIUM, f"the process was stopped by a signal: {reason}"
    return Cause.HOST, MEDIUM if state == "D" else LOW, reason


def _cause_of_death(victim: Mapping[str, Any], reason: str) -> Finding:
    """Classify a death by its exit status."""
    if OUT_OF_MEMORY in reason:
        return Cause.HOST, MEDIUM, reason
    status = victim.get("status")
    if status is None:
        return Cause.UNKNOWN, LOW, reason
    if -status in STOP_SIGNALS:
        return Cause.SCHEDULER, MEDIUM, reason
    if status == -signal.SIGBUS:
        return Cause.HARDWARE, MEDIUM, reason
    if status == -signal.SIGKILL:
        return Cause.HOST, LOW, reason
    return Cause.SOFTWARE, MEDIUM, reason
