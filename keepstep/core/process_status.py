"""Convert a process status to an exit code or a description, and tell who may have caused an exit."""

from __future__ import annotations

import re
import signal

from keepstep import exit_codes

# With these codes Keepstep ends a worker for its own reasons, or because of another process.
KEEPSTEP_EXITS = (
    exit_codes.EXIT_INTERNAL,
    exit_codes.EXIT_FENCED,
    exit_codes.EXIT_ORPHANED,
    exit_codes.EXIT_TEMPFAIL,
    exit_codes.EXIT_STRANDED,
    exit_codes.EXIT_WARMUP_FAILED,
    exit_codes.EXIT_PEER_LOST,
    exit_codes.EXIT_GPU_BUSY,
    exit_codes.EXIT_WARM_UP_STOPPED,
)
# Ends the error with which Keepstep times out a collective. Ledgers store it, so it cannot change.
RANKS_MISSING = "not all ranks have arrived"
_PEER_ERROR = re.compile(
    r"gloo.*(Connection (reset|refused)|Broken pipe|Read error|Write error|Socket closed|Timed out)"
    r"|Connection closed by peer|ncclRemoteError|remote process exited|Dist(Network|Store)Error"
    rf"|{RANKS_MISSING}",
    re.IGNORECASE,
)
# cudaErrorContained (226)
_CONTAINED_ERROR = re.compile(r"invalid access of peer GPU memory", re.IGNORECASE)


def is_peer_error(text: str) -> bool:
    """Return whether an error says that another rank has vanished or never arrived, which does not tell why."""
    return _PEER_ERROR.search(text) is not None


def is_contained_error(text: str) -> bool:
    """Return whether a CUDA error is the one that a peer's failure causes over NVLink. A faulty GPU gives it too."""
    return _CONTAINED_ERROR.search(text) is not None


def exit_code_of(status: int | None) -> int:
    """Return the shell exit code for a status: 128 + the signal number if killed, and 1 if unknown."""
    if status is None:
        return 1
    return status if status >= 0 else 128 - status


def describe_status(status: int | None, oom_killed: bool = False) -> str:
    """Describe a process status, which is None if the exit was not observed."""
    why = " (the kernel ran out of memory)" if oom_killed else ""
    if status is None:
        return "is gone" + why
    if status >= 0:
        return f"exited with code {status}"
    try:
        name = signal.Signals(-status).name
    except ValueError:
        name = f"signal {-status}"
    return f"was killed by {name}" + why


def blame_for_exit(status: int | None, machine_error: str, *, is_starting: bool) -> str:
    """Return `by` for a job that an exit has ended. `is_starting` means that training is known not to have begun."""
    if status is None or status <= 0:
        return ""
    # A shell adds 128 to its child's signal.
    is_own_error = status <= 128 and not machine_error and status not in KEEPSTEP_EXITS
    return "script" if is_starting and is_own_error else "exit"
