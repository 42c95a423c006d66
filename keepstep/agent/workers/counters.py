"""What a worker's page says, read with doubt: only the worker writes it, and it may write anything.

A number that cannot be true is not passed on: the controller would refuse the report, and this node's agent with it.
"""

from __future__ import annotations

from keepstep.core.events import FailureReported
from keepstep.core.job.validation import MOST_STEPS, doubt
from keepstep.wire.shared_memory import Page


def phase_name(page: Page) -> str:
    """The page's phase by name; a number that this version does not know is "unknown"."""
    try:
        return page.phase.name
    except ValueError:
        return "unknown"


def step_of(page: Page) -> int | None:
    """Committed steps; None when there cannot be so many."""
    step = page.step
    return step if step <= MOST_STEPS else None


def published_of(page: Page) -> int:
    """The newest step that all ranks are known to hold, 0 when there cannot be such a step."""
    published = page.published
    return published if published <= MOST_STEPS else 0


def lie_of(page: Page) -> str:
    """What cannot be true of its counters, in words; "" when all of it can."""
    claim = FailureReported(
        worker=page.worker, generation=0, reason="", step=page.step, published=page.published
    )
    return doubt(claim, world_size=0, newest=None) or ""
