"""Convert a process status to an exit code or a description."""

from __future__ import annotations

import signal

OUT_OF_MEMORY = "the kernel ran out of memory"  # stored in ledgers and matched by `accounting.classify`


def exit_code_of(status: int | None) -> int:
    """Return the shell exit code for a status: 128 + the signal number if killed, and 1 if unknown."""
    if status is None:
        return 1
    return status if status >= 0 else 128 - status


def describe_status(status: int | None, oom_killed: bool = False) -> str:
    """Describe a process status, which is None if the exit was not observed."""
    why = f" ({OUT_OF_MEMORY})" if oom_killed else ""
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
    is_own_error = status <= 128 and not machine_error  # a shell adds 128 to its child's signal
    return "script" if is_starting and is_own_error else "exit"
