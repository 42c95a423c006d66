"""What transparent mode reports when it cannot protect or restore a script."""

from __future__ import annotations

import traceback
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from keepstep.errors import KeepstepError

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

REPLICA_CHECK = "replica"  # a replica or mirror holds the rank's state; without one, it can still be migrated
_INTERNAL_ERROR = "Keepstep could not capture the script's state ({error}). Please report this."


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that a recovery could not reproduce.

    Attributes:
        path: Where the script holds it, such as `train().loader._queue`.
        reason: Why it cannot be captured.
        fix: What the user can change. In a library's code, that is `library_fix`.
    """

    path: str
    reason: str
    fix: str

    def __str__(self) -> str:
        return f"{self.path}: {self.reason}. {self.fix}"


class RestoreError(KeepstepError):
    """A replacement cannot take on the state in a snapshot."""


class InexactRestoreError(RestoreError):
    """A restore is complete, but a second capture differs from the snapshot. `extra` is the restore's result."""

    def __init__(self, reason: str, extra: object) -> None:
        super().__init__(reason)
        self.extra = extra


def library_fix(library: str, owner: str) -> str:
    """Return the advice for a problem in a library's class, function or module `owner`, which the user cannot edit."""
    return (
        f"This belongs to {owner} of the library {library}. "
        "Turn that feature off or use another, or ask Keepstep's maintainers to support it."
    )


def list_reasons(reasons: Sequence[Problem | str], limit: int) -> str:
    """Join the first `limit` reasons, and count the others."""
    more = f" (and {len(reasons) - limit} more)" if len(reasons) > limit else ""
    return "; ".join(map(str, reasons[:limit])) + more


def end_protection_after(error: Exception, session: Session) -> None:
    """Log an unexpected error in recording the script's state, and let the job train on without protection."""
    session.check_device()
    session.log("".join(traceback.format_exception(error)))
    reason = _INTERNAL_ERROR.format(error=f"{type(error).__name__}: {error}")
    session.checks.disable(reason, session.machine.step_count)
