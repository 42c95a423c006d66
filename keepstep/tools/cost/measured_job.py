"""Read a job's failures, overhead and recovery time from its ledger, as inputs of the cost model."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

from keepstep.client.ledgers import history_of
from keepstep.core.accounting.classify import FailureOutcome, FailureRecord, classify
from keepstep.core.drill_budget import JOB_SHARE
from keepstep.core.job.protection.replica_rules import past_replicas
from keepstep.core.overhead import format_overhead, with_added_time
from keepstep.core.state.incident import REHEARSAL
from keepstep.core.text import counted
from keepstep.errors import KeepstepError, UsageError
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader
from keepstep.system.paths import is_dir
from keepstep.tools.cost.analysis import hours
from keepstep.tools.cost.inputs import SECOND_H, Inputs

# Training continues during most of a migration, so its duration is no pause.
_RECOVERIES = (FailureOutcome.REPLICA, FailureOutcome.MIRROR, FailureOutcome.RECONNECTED)
OWN_TIME_ONLY = (
    "A ledger's overhead counts only Keepstep's own time, and a GPU can lose over twice as much. For --step-overhead, "
    "compare the step time with a run under KEEPSTEP_DISABLE=1."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredJob:
    """The figures of one ledger.

    Attributes:
        failures: Counted as in the guarantee report, which includes migrations after a health warning.
        overhead_by_cause: Empty if no step was measured.
        recoveries_s: The durations of the recoveries that lost no step and waited for no node.
        was_unprotected: The job only observed, or a rank's last report was that it cannot be recovered.
    """

    path: Path
    gpus: int
    span_h: float
    failures: int
    overhead_by_cause: Mapping[str, float]
    recoveries_s: tuple[float, ...]
    has_local_mirrors: bool
    was_unprotected: bool

    @property
    def measured_fields(self) -> set[str]:
        """Those of the fields `overhead` and `recovery_h` of `Inputs` that the ledger has a figure for."""
        figures = {"overhead": self.overhead_by_cause, "recovery_h": self.recoveries_s}
        return {field for field, figure in figures.items() if figure}


def read_job(place: Path) -> MeasuredJob:
    """Read a ledger, or the latest one of a run directory. Raises KeepstepError."""
    path = RunDirectory(place).latest().ledger if is_dir(place) else place
    with LedgerReader(path) as reader:
        entries = reader.entries()
    history = history_of(path, entries, controller_gone=False)
    if not history.world_size:
        raise UsageError(f"{path} records no job: give --ledger the run directory of one that has started")
    bodies = [(entry.kind, entry.value()) for entry in entries]
    try:
        joins_s = [
            entry.time_s
            for entry, (_, body) in zip(entries, bodies, strict=True)
            if body.get("about") == "node"
        ]
        return MeasuredJob(
            path=path,
            gpus=history.world_size,
            span_h=(history.last_s - entries[0].time_s) * SECOND_H,
            failures=sum(map(_is_failure, history.failures)),
            overhead_by_cause=_overhead_by_cause(body for _, body in bodies),
            recoveries_s=_recoveries_s(history.failures, joins_s),
            has_local_mirrors=bool(past_replicas(bodies)["mirrors"]["local_ranks"]),
            was_unprotected=_was_unprotected(bodies),
        )
    except (AttributeError, LookupError, TypeError, ValueError):
        raise KeepstepError(f"{path}: an entry is not in a form that Keepstep writes") from None


def _is_failure(record: FailureRecord) -> bool:
    """Return whether this counts as a failure. An open incident does, unless it is a requested migration or a rehearsal."""
    if not record.closed:
        record = replace(record, closed=True, incident={**record.incident, "resolution": "moved"})
    return classify(record).counted


def _overhead_by_cause(bodies: Iterable[Mapping[str, Any]]) -> dict[str, float]:
    """Return the measurement of the most steps. Each controller starts its own, so the last may be brief."""
    measurements = [body["overhead"] for body in bodies if body.get("overhead")]
    if not measurements:
        return {}
    longest = max(measurements, key=lambda measured: measured.get("steps", 0))
    return dict(with_added_time(longest)["added_by_cause"])


def _recoveries_s(records: Iterable[FailureRecord], joins_s: Sequence[float]) -> tuple[float, ...]:
    """Return the recoveries' durations, except where a node joined meanwhile. The model adds that wait itself."""
    durations_s = []
    for record in records:
        if REHEARSAL in (record.incident.get("evidence") or {}):
            continue  # it needs no detection, and may restart more ranks than a failure would
        result = classify(record)
        detect_s = record.incident.get("phases_s", {}).get("detect", 0.0)  # precedes the first entry
        has_waited = any(0 < join_s - record.time_s < result.stalled_s - detect_s for join_s in joins_s)
        if result.outcome in _RECOVERIES and result.stalled_s and not has_waited:
            durations_s.append(result.stalled_s)
    return tuple(durations_s)


def _was_unprotected(bodies: Iterable[tuple[str, Mapping[str, Any]]]) -> bool:
    members: set[int] = set()
    reasons: dict[tuple[int, str], str] = {}  # by worker and check; empty once the check passes again
    for kind, body in bodies:
        if kind == "job" and body.get("observe"):
            return True
        if kind == "generation":
            members = set(body["ranks"])
        elif body.get("about") == "self_check":
            reasons[body["worker"], body["check"]] = body["reason"]
    return any(reason and worker in members for (worker, _), reason in reasons.items())


def with_measurements(
    inputs: Inputs, job: MeasuredJob, explicit: Collection[str]
) -> tuple[Inputs, tuple[str, ...]]:
    """Return the inputs with the job's figures, and sentences on what was measured and what assumed.

    Args:
        explicit: The fields of `inputs` that the user has given, which stay as they are.
    """
    sentences = []
    if "local_mirrors" not in explicit and job.has_local_mirrors:
        inputs = replace(inputs, local_mirrors=True)
        sentences.append("Ledger: mirrors were on their ranks' own nodes (--redundancy local).")
    if "overhead" not in explicit:
        inputs, sentence = _with_overhead(inputs, job)
        sentences.append(sentence)
        if job.overhead_by_cause:
            sentences.append(OWN_TIME_ONLY)
    if "recovery_h" not in explicit:
        inputs, sentence = _with_recovery(inputs, job)
        sentences.append(sentence)
    return inputs, tuple(sentences)


def _with_overhead(inputs: Inputs, job: MeasuredJob) -> tuple[Inputs, str]:
    if not job.overhead_by_cause:
        assumed = format_overhead(inputs.overhead)
        return inputs, f"The ledger has no overhead. Assumed {assumed}, the default of --step-overhead."
    overhead = sum(job.overhead_by_cause.values())
    sentence = f"Ledger: an overhead of {format_overhead(overhead)} on {counted(job.gpus, 'GPU')}."
    # The first drills come at the start, so they would dominate the estimate from a short run.
    if (excess := job.overhead_by_cause.get("drill", 0.0) - JOB_SHARE) > 0:
        overhead -= excess
        sentence += (
            f" Used {format_overhead(overhead)}, because drills add at most {JOB_SHARE:.1%} to a long job."
        )
    if job.was_unprotected:
        sentence += " The job was not protected, and a protected one may pay more."
    if job.has_local_mirrors != inputs.local_mirrors:
        sentence += " It was measured with another --redundancy."
    return replace(inputs, overhead=overhead), sentence


def _with_recovery(inputs: Inputs, job: MeasuredJob) -> tuple[Inputs, str]:
    if not job.recoveries_s:
        assumed = hours(inputs.recovery_h)
        return inputs, f"The ledger has no recovery time. Assumed {assumed}, the default of --recovery."
    recovery_h = fmean(job.recoveries_s) * SECOND_H
    sentence = (
        f"Ledger: a mean recovery time of {hours(recovery_h)} in {counted(len(job.recoveries_s), 'incident')} "
        f"on {counted(job.gpus, 'GPU')}."
    )
    return replace(inputs, recovery_h=recovery_h), sentence
