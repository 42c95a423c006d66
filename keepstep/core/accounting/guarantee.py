"""Compute the share of failures resolved without lost progress, overall and per contract year.

`classify` decides what counts. Every rate that excludes some failures is reported beside one that includes
them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from itertools import count
from math import inf
from typing import Any

from keepstep.core.accounting.classify import Classification, FailureOutcome, FailureRecord, classify
from keepstep.core.accounting.job_history import JobHistory
from keepstep.core.state.incident import RESIZE

_ROUNDING = 1e-12  # 999 of 1,000 meets 99.9%, although 99.9 / 100 is the larger float


@dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """The terms that a provider and its customer agreed on. `target` and `credit` are shares from 0 to 1.

    `start_s` is a time on the first day of the contract, or None to start with the first job.
    """

    target: float = 0.90
    credit: float = 0.25
    start_s: float | None = None

    def __post_init__(self) -> None:
        for name in ("target", "credit"):
            if not 0 <= getattr(self, name) <= 1:
                raise ValueError(f"{name} must be from 0 to 100%, not {getattr(self, name) * 100:g}%")


@dataclass(frozen=True, slots=True, kw_only=True)
class CountedFailure:
    """One failure of one job. `ledger` is an index into the report's list of ledgers."""

    ledger: int
    job: str
    recorded: FailureRecord
    classified: Classification


@dataclass(frozen=True, slots=True, kw_only=True)
class Tally:
    """Counts of total and resolved failures, both for all failures and for supported ones."""

    failures: int
    resolved: int
    supported: int
    resolved_supported: int
    moved_ahead: int  # resolved by migrating on a warning, before anything failed

    @classmethod
    def of(cls, failures: Sequence[CountedFailure]) -> Tally:
        counted = [one.classified for one in failures if one.classified.counted]
        supported = [one for one in counted if one.supported]
        return cls(
            failures=len(counted),
            resolved=sum(one.resolved for one in counted),
            supported=len(supported),
            resolved_supported=sum(one.resolved for one in supported),
            moved_ahead=sum(one.resolved and one.outcome is FailureOutcome.MIGRATED for one in supported),
        )

    def body(self) -> dict[str, Any]:
        return {
            "failures": self.failures,
            "resolved": self.resolved,
            "rate_of_all": share(self.resolved, self.failures),
            "supported_failures": self.supported,
            "resolved_supported": self.resolved_supported,
            "rate_of_supported": share(self.resolved_supported, self.supported),
            "moved_ahead": self.moved_ahead,
            "rate_without_moved_ahead": share(
                self.resolved_supported - self.moved_ahead, self.supported - self.moved_ahead
            ),
        }


def share(part: float, whole: float) -> float | None:
    """Return `part / whole`, or None if `whole` is 0."""
    return part / whole if whole else None


def report(
    histories: Sequence[JobHistory], terms: Terms, from_s: float, to_s: float, now_s: float
) -> dict[str, Any]:
    """Return the report as JSON data, for failures that began in [from_s, to_s) in Unix time.

    The counts and costs of adjacent periods add up. Contract years are evaluated whole, so that no period can
    hide a miss, and `node_uptime` covers whole jobs.
    """
    known = [
        CountedFailure(ledger=place, job=history.job, recorded=one, classified=classify(one))
        for place, history in enumerate(histories)
        for one in history.failures
    ]
    known.sort(key=_time_s)
    failures = _between(known, from_s, to_s)
    contract_s = min((history.begun_s for history in histories), default=now_s)
    start = datetime.fromtimestamp(contract_s if terms.start_s is None else terms.start_s, UTC).date()
    unsettled = [one.unsettled_s for one in histories if one.unsettled_s is not None]
    years = _years(known, terms, start, (from_s, to_s), now_s, min(unsettled, default=inf))
    judged_s = _midnight_s(date.fromisoformat(years[-1]["before"])) if years else to_s
    provisional = sum(since_s < max(to_s, judged_s) for since_s in unsettled)
    counted = [one.classified for one in failures if one.classified.counted]
    histories = [one for one in histories if one.last_s >= from_s and one.begun_s < to_s]
    first_s = min((history.begun_s for history in histories), default=min(to_s, now_s))
    spans_s = [min(history.last_s, to_s) - max(history.begun_s, from_s) for history in histories]
    gpu_s = sum(history.gpu_s(from_s, to_s) for history in histories)
    wasted_gpu_s = sum(one.wasted_gpu_s for one in counted)
    at_most = any(one.at_most for one in counted)
    member_s = sum(history.nodes.member_s for history in histories)
    down_s = sum(history.nodes.down_s for history in histories)
    return {
        "from": format_utc(max(from_s, first_s)),
        "to": format_utc(min(to_s, now_s)),
        "terms": {"target": terms.target, "credit": terms.credit, "start": start.isoformat()},
        "provisional": provisional > 0,
        "total": Tally.of(failures).body(),
        "under_contract": Tally.of(_between(failures, _midnight_s(start), inf)).body(),
        "years": years,
        "unverified": sum(one.resolved and bool(one.unverified) for one in counted),
        "needless_recoveries": sum(bool(failure.classified.needless) for failure in failures),
        "steps_lost": sum(one.steps_lost for one in counted),
        "steps_recomputed": sum(one.steps_recomputed for one in counted),
        "stalled_s": sum(one.stalled_s for one in counted),
        "wasted_gpu_s": wasted_gpu_s,
        "at_most": at_most,
        "causes": dict(Counter(one.cause.value for one in counted).most_common()),
        "outcomes": dict(Counter(one.outcome.value for one in counted).most_common()),
        "jobs": {
            "all": len(histories),
            "running": sum(not history.ended and not history.lost for history in histories),
            "lost": sum(history.lost for history in histories),
            "provisional": provisional,
            "hours": sum(spans_s) / 3600,
        },
        "gpu_time": {
            "all_s": gpu_s,
            "wasted_s": wasted_gpu_s,
            "kept": max(0.0, 1 - wasted_gpu_s / gpu_s) if gpu_s else None,
            "at_least": at_most,  # the script's own checkpoints may have preserved more
        },
        "checkpoints": _checkpoints(histories, from_s, to_s),
        "resizes": _resizes(histories, from_s, to_s),
        "node_uptime": None if not member_s else 1 - down_s / member_s,
        "incidents": [_line(one) for one in failures],
    }


def _checkpoints(histories: Sequence[JobHistory], from_s: float, to_s: float) -> dict[str, int]:
    """Count saves and loads. A resume knows what the previous run lost, even if that run's ledger is missing."""
    notes = [note for one in histories for time_s, note in one.checkpoints if from_s <= time_s < to_s]
    events, lost = Counter(note["event"] for note in notes), Counter[str]()
    for note in notes:
        lost[note["event"]] += int(note.get("steps_lost", 0))
    return {
        "saved": events["saved"],
        "failed": events["failed"],
        "rollbacks": events["rolled_back"],
        "steps_lost_in_rollbacks": lost["rolled_back"],
        "resumes": events["resumed"],
        "steps_lost_between_runs": lost["resumed"],
        "resumes_with_changes": events["changed"],
    }


def _resizes(histories: Sequence[JobHistory], from_s: float, to_s: float) -> list[dict[str, Any]]:
    """List the changes of world size, within a job and between two. Later steps are not bit-identical."""
    found = []
    for history in histories:
        for time_s, note in history.checkpoints:
            if note["event"] == "resumed" and "saved_world_size" in note:
                found.append(
                    (time_s, history.job, note["step"], note["saved_world_size"], note["world_size"])
                )
        for record in history.failures:
            facts = (record.incident.get("evidence") or {}).get(RESIZE)
            if facts and record.incident.get("resolution") in ("degraded", "grown"):
                found.append((record.time_s, history.job, facts["step"], facts["from"], facts["to"]))
    return [
        {"time": format_utc(time_s), "job": job, "step": step, "from": old_size, "to": new_size}
        for time_s, job, step, old_size, new_size in sorted(found)
        if from_s <= time_s < to_s
    ]


def _time_s(failure: CountedFailure) -> float:
    return failure.recorded.time_s


def _between(failures: Sequence[CountedFailure], from_s: float, to_s: float) -> Sequence[CountedFailure]:
    """Return the failures in [from_s, to_s). They must be sorted by time."""
    return failures[bisect_left(failures, from_s, key=_time_s) : bisect_left(failures, to_s, key=_time_s)]


def _years(
    failures: Sequence[CountedFailure],
    terms: Terms,
    start: date,
    period_s: tuple[float, float],
    now_s: float,
    unsettled_s: float,
) -> list[dict[str, Any]]:
    """Evaluate each contract year that has begun and overlaps the period. Earlier failures are in no year.

    `credit` is the credit if the year ended now, and `credit_due` is 0 until the year is over. Failures from
    `unsettled_s` on may still change.
    """
    from_s, to_s = period_s
    years: list[dict[str, Any]] = []
    for number in count():
        first = _add_years(start, number)
        if (begins_s := _midnight_s(first)) >= min(to_s, now_s):
            break
        after = _add_years(start, number + 1)
        if (ends_s := _midnight_s(after)) <= from_s:
            continue
        tally = Tally.of(_between(failures, begins_s, ends_s)).body()
        rate, over = tally["rate_of_supported"], ends_s <= now_s
        met = rate is None or rate >= terms.target - _ROUNDING
        years.append(
            {
                "from": first.isoformat(),
                "before": after.isoformat(),
                "over": over,
                "provisional": unsettled_s < ends_s,
                **tally,
                "met": met,
                "credit": 0.0 if met else terms.credit,
                "credit_due": terms.credit if over and not met else 0.0,
            }
        )
    return years


def _add_years(start: date, years: int) -> date:
    """Return the same date `years` later. 29 February becomes the 28th in a common year."""
    try:
        return start.replace(year=start.year + years)
    except ValueError:
        return start.replace(year=start.year + years, day=28)


def _midnight_s(day: date) -> float:
    return datetime.combine(day, time(), UTC).timestamp()


def format_utc(time_s: float) -> str:
    """Format a Unix time as ISO 8601 in UTC."""
    return datetime.fromtimestamp(time_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _line(failure: CountedFailure) -> dict[str, Any]:
    """Return the report row of one failure, with its ledger entries and the evidence for its cause."""
    record, found = failure.recorded, failure.classified
    return {
        "ledger": failure.ledger,
        "job": failure.job,
        "number": record.number,
        "time": format_utc(record.time_s),
        "entries": record.entries,
        "reason": str(record.incident.get("reason") or record.end.get("reason") or ""),
        "cause": found.cause.value,
        "confidence": found.confidence,
        "because": found.because,
        "outcome": found.outcome.value,
        "stopped": record.end.get("by") == "stop",
        "counted": found.counted,
        "exempt": found.exempt,
        "supported": found.supported,
        "resolved": found.resolved,
        "unverified": found.unverified,
        "needless": found.needless,
        "steps_lost": found.steps_lost,
        "steps_recomputed": found.steps_recomputed,
        "at_most": found.at_most,
        "stalled_s": found.stalled_s,
        "wasted_gpu_s": found.wasted_gpu_s,
        "blame": record.blame.get("text"),
        "files": list(record.folders),
        "corrections": [dict(one) for one in record.corrections],
    }
