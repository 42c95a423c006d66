"""Record the limits of protection that workers report, each once for the whole job."""

from __future__ import annotations

from keepstep.core.events import LimitsNoticed
from keepstep.core.job.protection.verification import MAX_DETAIL_CHARS
from keepstep.core.state.job_state import JobState

MAX_NOTICES = 16
_OVERFLOW = f"there are more than {MAX_NOTICES} notices, and the others are not shown"


def limits_noticed(state: JobState, event: LimitsNoticed) -> None:
    """Persist and log the new notices."""
    for notice in event.notices:
        add_notice(state, notice)


def add_notice(state: JobState, notice: str) -> None:
    """Persist and log a notice, unless it is known."""
    known = state.verification.notices
    text = notice[:MAX_DETAIL_CHARS]
    if text in known or len(known) > MAX_NOTICES:
        return
    if len(known) == MAX_NOTICES:
        text = _OVERFLOW
    known.append(text)
    state.persist("note", {"about": "verification", "check": "notice", "outcome": "found", "detail": text})
    state.log(text, "warning")
