"""Validated reads of a worker's shared-memory counters, which a faulty worker can set to anything.

Impossible values are not forwarded, because the controller would reject the report and disconnect the agent.
"""

from __future__ import annotations

from keepstep.core.events import FailureReported
from keepstep.core.job.validation import MAX_STEPS, why_report_is_impossible
from keepstep.wire.memory.shared_memory import WorkerSegment


def phase_name(segment: WorkerSegment) -> str:
    """Return the name of the worker's phase, or "unknown" for an invalid value."""
    try:
        return segment.phase.name
    except ValueError:
        return "unknown"


def step_of(segment: WorkerSegment) -> int | None:
    """Return the number of committed steps, or None if it is implausible."""
    step = segment.step
    return step if step <= MAX_STEPS else None


def published_of(segment: WorkerSegment) -> int:
    """Return the latest step that all ranks are known to hold, or 0 if it is implausible."""
    published = segment.published
    return published if published <= MAX_STEPS else 0


def why_invalid(segment: WorkerSegment) -> str | None:
    """Return why the counters are invalid, or None if they are valid."""
    report = FailureReported(
        worker=segment.worker, generation=0, reason="", step=segment.step, published=segment.published
    )
    return why_report_is_impossible(report, world_size=0, newest=None)
