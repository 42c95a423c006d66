"""Tells integrations that another worker may have run this rank's current step segment, and used its services.

That is so in a replacement, and in a migration's source, which gets its rank back if the target is lost.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session


@dataclass(slots=True, eq=False)
class TakeoverRecord:
    """A change of the worker that holds this rank, after `step` committed steps."""

    session: Session
    step: int
    is_unrepeatable: bool = False


_latest: TakeoverRecord | None = None


def record(session: Session) -> None:
    """Note that this worker has taken over its rank, or is handing it over. Any thread may call this."""
    global _latest
    _latest = TakeoverRecord(session, session.machine.step_count)


def latest() -> TakeoverRecord | None:
    """Return the latest takeover. A server that has one client per rank may have dropped an older connection."""
    return _latest


def report_unrepeatable(reason: str) -> None:
    """Call before a request whose answer may differ each time. If it may be a repeat, the incident is unverified."""
    if _latest is not None and _latest.step == _latest.session.machine.step_count:
        from keepstep.worker.session.recovery.recovery_steps import report_assumed  # imports torch

        _latest.is_unrepeatable = True
        report_assumed(_latest.session, (), reason)


def is_unrepeatable() -> bool:
    """Return whether the step segment of the latest takeover has called `report_unrepeatable`."""
    return _latest is not None and _latest.is_unrepeatable
