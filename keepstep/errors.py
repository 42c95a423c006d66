"""The exceptions that Keepstep raises.

`KeepstepError` is the base class of all errors:

- `UsageError`: the script or command line must be changed.
- `ProtectionError`: the cluster can no longer protect the job.
- `WireError`: a peer violated the protocol.
- `InvariantError`: a bug in Keepstep.

`StepInterrupted` is a control-flow signal rather than an error, and is not part of this hierarchy.
"""

from __future__ import annotations

# Prefix of the last log line of a worker that exits with a usage error. Every rank logs it, and the
# controller reports it once.
REFUSED = "keepstep: refused: "


class KeepstepError(Exception):
    """Base class of all Keepstep errors. It is also available as `keepstep.KeepstepError`."""


class UsageError(KeepstepError):
    """The script or command line uses Keepstep incorrectly. The message says what to change.

    Retrying does not help. The `keepstep` command prints the message and exits with code 2.
    """


class ProtectionError(KeepstepError):
    """The job can no longer be protected, for a reason outside the script.

    For example, no live replica of some state remains, no spare is available, or the controller is
    unreachable.
    """


class WireError(KeepstepError):
    """A message violates the protocol: an unknown type, a bad field, an excessive size or a wrong token.

    The usual causes are mismatched Keepstep versions and unauthenticated clients.
    """


class InvariantError(KeepstepError):
    """An internal invariant was violated, which is a bug in Keepstep.

    Please report it with the full message, which includes the state, the event and the recent history.
    """


def in_short(error: Exception) -> str:
    """Return an error's message without the errno and path that OSError adds."""
    return getattr(error, "strerror", None) or str(error)


class StepInterrupted(BaseException):
    """Raised inside a step, or inside `step.aside`, to abandon it so that it can be retried.

    Keepstep catches this exception itself, and training code must let it propagate. It derives from
    `BaseException` so that `except Exception` does not swallow it. A handler for `BaseException`, or a bare
    `except`, must re-raise it.
    """
