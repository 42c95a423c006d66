"""What transparent mode reports when it cannot protect or restore a script."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.errors import KeepstepError

RECORD_CHECK = "record"  # the rank has stored all that a replacement needs of it
REPLICA_CHECK = "replica"  # a replica or mirror holds the rank's state; without one, it can still be migrated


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
