"""Decide whether a job that has ended without finishing goes back into its scheduler's queue."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.core.causes import EndCause
from keepstep.exit_codes import EXIT_TEMPFAIL

MAX_REQUEUES_WITHOUT_PROGRESS = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class JobEnd:
    """The ledger's `end` entry."""

    exit_code: int
    by: str = ""
    cause: str | None = None


def reason_to_requeue(end: JobEnd | None, stopped_for: str = "") -> str | None:
    """Return why another allocation may finish the job, or None if it would not.

    Args:
        end: None if the controller was lost before it recorded one.
        stopped_for: What made the scheduler's side stop the job, such as the time limit; "" if nothing did.
    """
    if end is None:
        return "the controller is lost"
    if end.by == "stop":
        return stopped_for or None
    if end.exit_code != EXIT_TEMPFAIL or end.by:
        return None
    if end.cause == EndCause.STORAGE_FAILED:
        return "its storage is failing"
    return "it has waited too long for nodes or workers"


def is_stalled(checkpoints: Sequence[str]) -> bool:
    """Return whether to stop requeuing, because too many runs in a row have saved nothing to resume from.

    Steps cannot be compared, because their numbers restart at 0 after a resize or a script's own resume.

    Args:
        checkpoints: For each run up to this one, the name of the checkpoint that a resume would have loaded
            after it, or "" if there was none.
    """
    runs = MAX_REQUEUES_WITHOUT_PROGRESS + 1
    return len(checkpoints) >= runs and {*checkpoints[-runs:]} <= {"", *checkpoints[:-runs]}
