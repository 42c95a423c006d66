"""Where integrations report that the script uses something which Keepstep cannot protect or verify.

Each commit point reads both reasons. For a limit that changes neither, see `notices`. Must not import torch.
"""

from __future__ import annotations

from collections.abc import Callable

_unprotected: list[str] = []
_verification_checks: list[Callable[[], str | None]] = []


def mark_unprotected(reason: str) -> None:
    """Turn protection off at the next `optimizer.step()`, for the rest of the job. The first reason is shown."""
    if not _unprotected:
        _unprotected.append(reason)


def why_unprotected() -> str | None:
    return next(iter(_unprotected), None)


def add_verification_check(check: Callable[[], str | None]) -> None:
    """Have each commit point call `check`, which returns why a recovery would not be known to be exact."""
    _verification_checks.append(check)


def why_unverified() -> str | None:
    return next(filter(None, (check() for check in _verification_checks)), None)
