"""Validated reads of a worker's shared-memory counters, which a faulty worker can set to anything.

Impossible values are not forwarded, because the controller would reject the report and disconnect the agent.
"""

from __future__ import annotations

from keepstep.core.events import FailureReported
from keepstep.core.job.validation import MOST_STEPS, doubt
from keepstep.wire.shared_memory import Page


def phase_name(segment: Page) -> str:
    """Return the name of the worker's phase, or "unknown" for an invalid value."""
    try:
        return segment.phase.name
    except ValueError:
        return "unknown"


def step_of(segment: Page) -> int | None:
    """Return the number of committed steps, or None if it is implausible."""
    step = segment.step
    return step if step <= MOST_STEPS else None


def published_of(segment: Page) -> int:
    """Return the latest step that all ranks are known to hold, or 0 if it is implausible."""
    published = segment.published
    return published if published <= MOST_STEPS else 0


def validation_error(segment: Page) -> str:
    """Return why the counters are invalid, or "" if they are valid."""
    report = FailureReported(
        worker=segment.worker, generation=0, reason="", step=segment.step, published=segment.published
    )
    return doubt(report, world_size=0, newest=None) or ""
