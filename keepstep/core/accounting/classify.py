"""Classify a failure's cause, outcome and cost from the ledger alone, so that anyone can reproduce the
result.

docs/reference/guarantee.md states these rules for users. Doubt never raises the rate: what lost
progress counts unless the script demonstrably caused it, and what lost none counts only if something failed.
The values of `Cause` and `FailureOutcome` appear in ledgers and reports and cannot change.
"""

from __future__ import annotations

import enum
import re
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from keepstep.core.accounting.health_warnings import Meaning, meaning_of
from keepstep.core.causes import EndCause, KilledBy
from keepstep.core.detection.rule import Symptom
from keepstep.core.policy.rules import SCHEDULERS
from keepstep.core.policy.xids import AFTER_PEER_FAILURE, APPLICATION
from keepstep.core.process_status import KEEPSTEP_EXITS, is_peer_error
from keepstep.core.state.incident import (
    CHECKPOINT,
    EXCEPTION,
    NAN,
    REHEARSAL,
    RESIZE,
    SCRIPT_ERROR,
    SUSPICION,
    WARM_UP,
    loss_is_upper_bound,
)
from keepstep.core.state.scheduling.migrations import POLICY

HIGH, MEDIUM, LOW = "high", "medium", "low"
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
SAME_FAILURES = 3  # this many identical failures at one step, on several slots, indicate a script bug
TEARDOWN_S = 30.0  # Slurm's KillWait
MAX_RECOMPUTED = 1  # the interrupted step, which no rank had committed
SETUP_STEPS = 2
_XID = re.compile(r"Xid \([^)]*\): (\d+)")
_HARDWARE_ERROR = re.compile(r"machine check|hardware error|uncorrect", re.IGNORECASE)
# These end a job like a usage error, but the user has made no mistake.
_OWN_REJECTIONS = (EndCause.AGENT_FAILED, EndCause.CHECKPOINTS_UNLOADABLE)


class Cause(enum.StrEnum):
    HARDWARE = "hardware"
    NETWORK = "network"
    HOST = "host"
    SOFTWARE = "software of the user"
    SCHEDULER = "scheduler"
    OPERATOR = "operator"
    UNKNOWN = "unknown"


class FailureOutcome(enum.StrEnum):
    MIGRATED = "live migration"
    REPLICA = "rebuilt from a replica"
    MIRROR = "rebuilt from a mirror"
    BUDDY = "buddy memory"
    RECONNECTED = "connected anew, nobody was lost"
    AFTER_TRAINING = "after the last step"
    DEGRADED = "degraded"
    GROWN = "restarted on more nodes"
    RESTARTED = "started again in setup"
    ROLLBACK = "rollback"
    OBSERVED = "only observed"
    LOST = "lost"
    OPEN = "being repaired"


# By the ledger's `resolution` value. No version writes `buddy` yet.
OUTCOMES = {
    "moved": FailureOutcome.MIGRATED,
    "rebuilt": FailureOutcome.REPLICA,
    "buddy": FailureOutcome.BUDDY,
    "same_map": FailureOutcome.RECONNECTED,
    "after_training": FailureOutcome.AFTER_TRAINING,
    "degraded": FailureOutcome.DEGRADED,
    "grown": FailureOutcome.GROWN,
    "restarted_in_setup": FailureOutcome.RESTARTED,
    "rollback": FailureOutcome.ROLLBACK,
    "observed": FailureOutcome.OBSERVED,
    "unprotected": FailureOutcome.LOST,
    "unresolved": FailureOutcome.LOST,
}
LOSSLESS_OUTCOMES = (
    FailureOutcome.MIGRATED,
    FailureOutcome.REPLICA,
    FailureOutcome.MIRROR,
    FailureOutcome.BUDDY,
    FailureOutcome.RECONNECTED,
    FailureOutcome.AFTER_TRAINING,
)


@dataclass(slots=True, kw_only=True)
class FailureRecord:
    """Everything that a ledger records about one failure.

    Attributes:
        incident: Its last incident entry, or empty if the job ended without one.
        end: The job's end entry, if this failure ended the job.
        health: The signal that the policy acted on.
        in_maintenance: All its victims were lost to planned work, such as on a node that was being drained.
        repeats: The earlier incident that already stands for the warning behind this migration.
        refuted: Why the suspicion behind it turned out wrong, or empty.
        returned_nodes: The nodes whose return has shown that. Releases up to 0.6.0 did not record them.
        kernel: Kernel log lines from the affected nodes.
        places: Worker -> (node, slot).
        step_s: The average step time before the failure.
        uncounted_s: Training time before a ledger that stops without an end entry, or in a job without a mode
            or a commit point. The number of steps is unknown.
        stalled_at_stop_s: How long the job had been stalled when it was told to stop, or 0.
        is_test: Keepstep injected faults into the job.
    """

    number: int | None
    time_s: float
    entries: list[int]
    incident: Mapping[str, Any] = field(default_factory=dict)
    closed: bool = False
    end: Mapping[str, Any] = field(default_factory=dict)
    health: Mapping[str, Any] = field(default_factory=dict)
    in_maintenance: bool = False
    repeats: int | None = None
    refuted: str = ""
    returned_nodes: set[str] = field(default_factory=set)
    blame: Mapping[str, Any] = field(default_factory=dict)
    kernel: Sequence[str] = ()
    folders: Sequence[str] = ()
    places: Mapping[int, tuple[str, int]] = field(default_factory=dict)
    world_size: int = 0
    step_s: float = 0.0
    uncounted_s: float = 0.0
    stalled_at_stop_s: float = 0.0
    is_test: bool = False
    saved_step: int | None = None  # of the newest checkpoint when the job ended
    corrections: list[Mapping[str, Any]] = field(default_factory=list)

    @property
    def victims(self) -> Sequence[Mapping[str, Any]]:
        return self.incident.get("victims") or ()

    @property
    def killed_by(self) -> str | None:
        """The `KilledBy` of the first victim, whose failure is the incident's cause."""
        return self.victims[0].get("killed_by") if self.victims else None

    @property
    def suspicion(self) -> Mapping[str, Any]:
        return (self.incident.get("evidence") or {}).get(SUSPICION) or {}

    @property
    def moves(self) -> Sequence[Mapping[str, Any]]:
        return (self.incident.get("evidence") or {}).get("moves") or ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Classification:
    """The classification of one failure.

    Attributes:
        because: The evidence for the cause.
        counted: It counts as a failure.
        exempt: Why it does not count, or empty.
        supported: The target applies to it.
        unverified: Why a recovery in transparent mode is not known to be exact. It still counts as resolved.
        needless: Why the job would have continued without this recovery, or empty.
        wasted_gpu_s: Assumes one GPU per rank.
        at_most: The losses are upper bounds, because the ledger does not know which checkpoint will be resumed.
            If `steps_lost` is also 0, an unknown number of steps was lost.
    """

    cause: Cause
    confidence: str
    because: str
    outcome: FailureOutcome
    counted: bool
    exempt: str
    supported: bool
    resolved: bool
    unverified: str
    needless: str
    steps_lost: int
    steps_recomputed: int
    stalled_s: float
    wasted_gpu_s: float
    at_most: bool


def classify(record: FailureRecord) -> Classification:
    """Return a failure's cause, outcome and cost, and whether it counts.

    A correction can only add an unresolved failure to a rate or turn a resolved one into one.
    """
    found = _classify(record)
    # A wrong suspicion that has done harm counts against Keepstep, whatever else has failed.
    if record.refuted and not found.counted and (victims := _unrefuted_victims(record)):
        return _classify(_without_suspicion(record, victims))
    return found


def _unrefuted_victims(record: FailureRecord) -> list[Mapping[str, Any]]:
    """Return the victims that the job would have lost even without the refuted suspicion and its recovery."""
    # A rank's later victims are its replacements, which only the recovery has brought into the job.
    first_lost = {victim.get("rank"): victim for victim in reversed(record.victims)}

    def has_failed(victim: Mapping[str, Any]) -> bool:
        if victim.get("may_follow_peer") or victim.get("status") in KEEPSTEP_EXITS:
            return False
        if victim.get("cause") in ("node", "suspicion"):
            return bool(record.returned_nodes) and victim.get("node") not in record.returned_nodes
        return True

    return [
        victim for victim in record.victims if first_lost[victim.get("rank")] is victim and has_failed(victim)
    ]


def _without_suspicion(record: FailureRecord, victims: Sequence[Mapping[str, Any]]) -> FailureRecord:
    """Return the record as if only these victims had been lost."""
    evidence = {
        key: value for key, value in (record.incident.get("evidence") or {}).items() if key != SUSPICION
    }
    facts = {"cause": victims[0].get("cause"), "reason": victims[0].get("reason", "")}
    incident = {**record.incident, **facts, "victims": victims, "evidence": evidence}
    return replace(record, refuted="", incident=incident)


def _classify(record: FailureRecord) -> Classification:
    recorded = _cause(record)
    cause, confidence, because = _corrected(record) or recorded
    outcome = _outcome(record)
    lost, again = int(record.incident.get("steps_lost", 0)), int(record.incident.get("steps_recomputed", 0))
    at_most = outcome in (FailureOutcome.LOST, FailureOutcome.ROLLBACK, FailureOutcome.OBSERVED)
    at_most = at_most or loss_is_upper_bound(record.incident.get("evidence") or {})
    if outcome in (FailureOutcome.LOST, FailureOutcome.OBSERVED):
        lost = max(lost, int(record.end.get("steps", 0)) - (record.saved_step or 0))
        lost = max(lost, int(record.end.get("unsaved_steps", 0)))
    if CHECKPOINT in (record.incident.get("evidence") or {}) or (
        record.saved_step and not record.uncounted_s
    ):
        at_most = False  # it is known where training continues
    stalled_s = max(float(record.incident.get("total_s") or 0.0), record.stalled_at_stop_s)
    unverified = str(record.incident.get("unverified", "")) if outcome in LOSSLESS_OUTCOMES else ""
    nothing_restored = outcome is FailureOutcome.AFTER_TRAINING and "inexact_reason" not in record.incident
    exact = bool(record.incident.get("bit_exact", True) or unverified or nothing_restored)
    denied = any(one.get("resolved") is False for one in record.corrections)
    kept = outcome in LOSSLESS_OUTCOMES and not lost and again <= MAX_RECOMPUTED and not denied
    needless = _why_needless(record, outcome)
    resolved = kept and exact and not needless
    # A recovery that Keepstep began without need is harmless only if it has also left the state as it was.
    is_unfounded = bool(needless) or _was_only_inactive(record)
    exempt = _exemption_reason(record, outcome, kept=kept and (exact or not is_unfounded), denied=denied)
    by_script = recorded[:2] == (Cause.SOFTWARE, HIGH)
    disputed = any(one["cause"] != Cause.SOFTWARE for one in _cause_corrections(record))
    return Classification(
        cause=cause,
        confidence=confidence,
        because=because,
        outcome=outcome,
        counted=not exempt,
        exempt=exempt or "",
        supported=outcome is not FailureOutcome.OBSERVED and (not by_script or (disputed and not resolved)),
        resolved=resolved,
        unverified=unverified,
        needless=needless or "",
        steps_lost=lost,
        steps_recomputed=again,
        stalled_s=stalled_s,
        wasted_gpu_s=record.world_size * (stalled_s + (record.uncounted_s or lost * record.step_s)),
        at_most=at_most and (lost > 0 or record.uncounted_s > 0),
    )


def _exemption_reason(
    record: FailureRecord, outcome: FailureOutcome, *, kept: bool, denied: bool
) -> str | None:
    """Return why it does not count as a failure, or None. A corrected cause has no influence on this.

    `kept` means that it cost no progress, and `denied` that a correction marks it as unresolved.
    """
    if outcome is FailureOutcome.OPEN:
        return "still open"
    if record.is_test and not denied:
        return "Keepstep injected the job's faults"
    stopped = record.end.get("by") == "stop" and not denied and _failure_at_stop(record) is None
    if stopped and (not record.incident or (outcome is FailureOutcome.LOST and _torn_down(record))):
        return "the job was told to stop"
    is_harmless = not (record.victims or record.incident.get("steps_lost") or denied)
    if record.incident.get("cause") == RESIZE and outcome is FailureOutcome.GROWN and is_harmless:
        return "the job grew without losing a step"
    if record.incident.get("cause") == REHEARSAL and is_harmless and (kept or stopped):
        return "a requested rehearsal"
    if not kept:
        return None
    return "a needless recovery" if _why_needless(record, outcome) else _why_nothing_failed(record)


def _why_needless(record: FailureRecord, outcome: FailureOutcome) -> str | None:
    """Return the evidence that the job would have continued without the recovery, or None."""
    if outcome is FailureOutcome.OBSERVED:
        return None
    if record.refuted:
        return record.refuted
    was_silent = record.suspicion.get("symptom") in (Symptom.STOPPED, Symptom.UNREACHABLE)
    if was_silent and not record.victims and outcome in LOSSLESS_OUTCOMES:
        return "the suspect returned before it was given up"
    # After the script's own timeout, the job would have ended even though its nodes came back.
    if outcome is not FailureOutcome.REPLICA or record.suspicion.get("timed_out"):
        return None
    replaced = record.incident.get("replacements")
    if replaced is None or not record.victims:
        return None
    have_returned = all(
        victim.get("cause") == "node" and str(victim.get("rank")) not in replaced for victim in record.victims
    )
    return "the node returned, and the same processes continued" if have_returned else None


def _was_only_inactive(record: FailureRecord) -> bool:
    """Return whether running ranks were killed before the script's timeout, and nothing else was lost."""
    if not record.victims or any(victim.get("cause") != "suspicion" for victim in record.victims):
        return False
    return record.suspicion.get("symptom") == Symptom.INACTIVE and not record.suspicion.get("timed_out")


def _failure_at_stop(record: FailureRecord) -> str | None:
    """Return the evidence that a job which was told to stop was not healthy."""
    reason = str(record.end.get("reason", ""))
    if record.stalled_at_stop_s:
        return f"no step for {record.stalled_at_stop_s:.0f} s, then {reason}"
    has_failed = record.end.get("save_failed") or record.end.get("cause") == EndCause.NODES_MISSING
    return reason if record.end.get("by") == "stop" and has_failed else None


_NO_FAULT = {
    Meaning.PLANNED: "planned maintenance",
    Meaning.SLOW: "a slow rank",
    Meaning.UNCLEAR: "the signal names no fault",
}


def _why_nothing_failed(record: FailureRecord) -> str | None:
    """Return why an incident that cost no progress is not a resolved failure, or None if it is one."""
    if record.repeats is not None:
        return f"the same warning as incident {record.repeats}"
    if _warned_of_fault(record) or _kernel_fault(record):
        return None
    if record.incident.get("cause") == EXCEPTION and all(
        victim.get("cause") == EXCEPTION for victim in record.victims
    ):
        return "an exception did not recur, and nothing shows a fault"
    if _was_only_inactive(record):
        return "a rank was inactive for less than the script's timeout, and nothing shows a fault"
    if record.incident.get("cause") == NAN and not record.victims:
        return "a NaN did not recur, and nothing shows a fault"
    if not record.in_maintenance and (record.incident.get("cause") != "migration" or record.victims):
        return None
    if record.health:
        return _NO_FAULT[meaning_of(record.health)]
    return "its node was being drained" if record.victims else "a requested migration or drain"


def _warned_of_fault(record: FailureRecord) -> bool:
    return bool(record.health) and meaning_of(record.health) is Meaning.FAULT


def _kernel_fault(record: FailureRecord) -> str | None:
    """Return the first kernel log line that shows a hardware fault, or None."""
    ignored = (*APPLICATION, *AFTER_PEER_FAILURE) if _began_without_gpu(record) else APPLICATION
    for line in record.kernel:
        xid = _XID.search(line)
        if (xid and int(xid[1]) not in ignored) or _HARDWARE_ERROR.search(line):
            return line
    return None


def _began_without_gpu(record: FailureRecord) -> bool:
    """Return whether the first victim was killed from outside, or failed otherwise than the peers that followed it."""
    if not record.victims or record.victims[0].get("may_follow_peer"):
        return False
    first, *others = record.victims
    has_broken_peers = any(victim.get("may_follow_peer") for victim in others)
    return first.get("cause") != "hardware" and (has_broken_peers or first.get("status") == -signal.SIGKILL)


def _torn_down(record: FailureRecord) -> bool:
    """Return whether the incident was only a side effect of stopping the job, and did not begin long before."""
    matching = all(-(victim.get("status") or 0) in STOP_SIGNALS for victim in record.victims)
    return matching and float(record.incident.get("total_s") or 0.0) <= TEARDOWN_S


def _outcome(record: FailureRecord) -> FailureOutcome:
    if not record.incident:
        return FailureOutcome.LOST
    if not record.closed:
        return FailureOutcome.OPEN
    found = OUTCOMES.get(str(record.incident.get("resolution")), FailureOutcome.LOST)
    if found is FailureOutcome.REPLICA and record.incident.get("rebuilt_from_mirrors"):
        return FailureOutcome.MIRROR
    if found is FailureOutcome.AFTER_TRAINING and record.end.get("exit_code", 0):
        return FailureOutcome.LOST  # the script's code after the last step did not complete
    return found


# ---- the cause ------------------------------------------------------------------------------------

Finding = tuple[Cause, str, str]
_CAUSE_BY_SOURCE = {"infiniband": Cause.NETWORK, "network": Cause.NETWORK, "host": Cause.HOST}


def _cause_corrections(record: FailureRecord) -> list[Mapping[str, Any]]:
    return [one for one in record.corrections if one.get("cause") in list(Cause)]


def _corrected(record: FailureRecord) -> Finding | None:
    """Return the latest corrected cause."""
    matching = _cause_corrections(record)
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
        evidence = _failure_at_stop(record)
        return _cause_of_end(record.end) if evidence is None else (Cause.UNKNOWN, LOW, evidence)
    if record.refuted:
        return Cause.UNKNOWN, LOW, f"Keepstep's suspicion was wrong: {record.refuted}"
    if _warned_of_fault(record) or (record.health and (record.in_maintenance or not record.victims)):
        return _cause_of_signal(record.health)
    if (record.incident.get("evidence") or {}).get(SCRIPT_ERROR):
        return _cause_of_exception(str(record.incident.get("reason", "")))
    if (again := _repeated_failure(record)) is not None:
        return again
    if line := _kernel_fault(record):
        return Cause.HARDWARE, MEDIUM, f"kernel log: {line}"
    if record.blame.get("kind") in ("mismatch", "deadlock"):
        return Cause.SOFTWARE, MEDIUM, str(record.blame.get("text"))
    reason, kind = str(record.incident.get("reason", "")), record.incident.get("cause")
    if record.in_maintenance:
        return Cause.OPERATOR, MEDIUM, f"its node was being drained: {reason}"
    if kind in ("migration", NAN) and record.victims:  # these lose no worker, so a failure has followed
        reason, kind = str(record.victims[0].get("reason", "")), record.victims[0].get("cause")
    match kind:
        case "migration":
            return _cause_of_migration(record, reason)
        case "rehearsal":
            return Cause.OPERATOR, HIGH, reason
        case "resize":
            return Cause.SCHEDULER, MEDIUM, reason
        case "hardware" if record.killed_by != KilledBy.STALL_WATCH:
            return Cause.HARDWARE, MEDIUM, reason
        case "node":
            return Cause.HOST, MEDIUM, reason
        case "complaint":
            return Cause.NETWORK, MEDIUM, reason
        case "suspicion":
            return _cause_of_suspicion(record, reason)
        case "death":
            return _cause_of_death(record, reason)
    return Cause.UNKNOWN, LOW, reason


def _cause_of_signal(health: Mapping[str, Any]) -> Finding:
    """Classify by the signal that the policy acted on. Only a fault can be the hardware's."""
    source = str(health.get("source"))
    because = f"{source}: {health.get('kind')} {health.get('detail', '')}"
    cause, confidence = {
        Meaning.FAULT: (_CAUSE_BY_SOURCE.get(source, Cause.HARDWARE), HIGH),
        Meaning.SLOW: (Cause.UNKNOWN, LOW),
        Meaning.PLANNED: (Cause.OPERATOR, HIGH),
        Meaning.UNCLEAR: (Cause.UNKNOWN, LOW),
    }[meaning_of(health)]
    return (Cause.SCHEDULER, HIGH, because) if source in SCHEDULERS else (cause, confidence, because)


def _cause_of_end(end: Mapping[str, Any]) -> Finding:
    """Classify a job that failed without an incident."""
    reason, by = str(end.get("reason", "")), end.get("by")
    if by == "script":
        return _cause_of_exception(reason)
    if by == "usage" and int(end.get("steps", 0)) <= SETUP_STEPS and end.get("cause") not in _OWN_REJECTIONS:
        return Cause.SOFTWARE, HIGH, reason
    if by != "stop":
        return Cause.UNKNOWN, LOW, reason
    by_scheduler = end.get("cause") in (EndCause.TIME_LIMIT, EndCause.PREEMPTED)
    return Cause.SCHEDULER if by_scheduler else Cause.OPERATOR, HIGH, reason


def _cause_of_exception(reason: str) -> Finding:
    """A rank that has waited in vain may have waited for a dead node or GPU, so that proves no error of the script."""
    return (Cause.UNKNOWN, LOW, reason) if is_peer_error(reason) else (Cause.SOFTWARE, HIGH, reason)


def _failed_by_itself(victim: Mapping[str, Any]) -> bool:
    """Return whether a victim's own code failed. SIGKILL comes from outside, and Keepstep also ends workers."""
    if victim.get("may_follow_peer"):
        return False
    if victim.get("cause") == "hardware":
        return not victim.get("killed_by") and not is_peer_error(str(victim.get("reason")))
    return victim.get("cause") == "death" and victim.get("status") not in (-signal.SIGKILL, *KEEPSTEP_EXITS)


def _repeated_failure(record: FailureRecord) -> Finding | None:
    """Detect identical failures at one step on several slots.

    In transparent mode, failures of restored workers alone do not count, because Keepstep may have caused them.
    """
    restored = (record.incident.get("evidence") or {}).get(WARM_UP)
    first_lost = {victim.get("rank"): victim["worker"] for victim in reversed(record.victims)}
    same: dict[tuple[Any, ...], list[int]] = {}
    for victim in record.victims:
        if _failed_by_itself(victim):
            key = (victim.get("rank"), victim.get("step"), victim.get("cause"), victim.get("status"))
            same.setdefault(key, []).append(int(victim["worker"]))
    for (rank, step, *_), workers in same.items():
        places = {record.places.get(worker) for worker in workers}
        if (
            len(workers) >= SAME_FAILURES
            and len(places) > 1
            and (not restored or first_lost[rank] in workers)
        ):
            text = f"rank {rank} failed {len(workers)} times at step {step}, on {len(places)} slots"
            return Cause.SOFTWARE, HIGH, text
    return None


def _cause_of_migration(record: FailureRecord, reason: str) -> Finding:
    """Classify a migration that no health signal explains."""
    by_policy = any(move.get("by") == POLICY for move in record.moves)
    return (Cause.UNKNOWN, LOW, reason) if by_policy else (Cause.OPERATOR, HIGH, reason)


def _cause_of_suspicion(record: FailureRecord, reason: str) -> Finding:
    if record.suspicion.get("symptom") == Symptom.STALLED:
        return Cause.UNKNOWN, LOW, reason
    worker = str(record.victims[0]["worker"]) if record.victims else ""
    state = ((record.incident.get("evidence") or {}).get(worker) or {}).get("state")
    if state == "T":
        return Cause.OPERATOR, MEDIUM, f"the process was stopped by a signal: {reason}"
    return Cause.HOST, MEDIUM if state == "D" else LOW, reason


def _cause_of_death(record: FailureRecord, reason: str) -> Finding:
    """Classify a death by its exit status."""
    if record.killed_by == KilledBy.OOM_KILLER:
        return Cause.HOST, MEDIUM, reason
    status = record.victims[0].get("status") if record.victims else None
    if status is None or status in KEEPSTEP_EXITS:
        return Cause.UNKNOWN, LOW, reason
    if -status in STOP_SIGNALS:
        return Cause.SCHEDULER, MEDIUM, reason
    if status == -signal.SIGBUS:
        return Cause.HARDWARE, MEDIUM, reason
    if status == -signal.SIGKILL:
        return Cause.HOST, LOW, reason
    # A replacement has run the same step without crashing, so a driver or the memory is as likely as the script.
    if status < 0 and _outcome(record) in (FailureOutcome.REPLICA, FailureOutcome.MIRROR):
        return Cause.UNKNOWN, LOW, reason
    return Cause.SOFTWARE, MEDIUM, reason
