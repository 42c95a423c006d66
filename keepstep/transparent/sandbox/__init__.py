"""Keeps a spare's start-up and warm-up from changing the job's files. Must not import torch."""

from __future__ import annotations


def enter() -> None:
    """Enter the sandbox. Call it before the script starts, while the process has one thread."""


def wake(rank: int) -> None:
    """Refresh the view of the files after an idle time, now that the spare has a rank."""


def load_history(data: bytes) -> None:
    """Hide what the job has created since the `record_first_commit` that returned `data`."""


def reveal() -> None:
    """Stop hiding the job's files. Writes are still contained."""


def leave() -> list[str]:
    """Drop what was written and return to the real files. Return warnings for the log."""
    return []


def active() -> bool:
    """Whether this process is in the sandbox."""
    return False


def record_start() -> None:
    """In a rank that starts the job, note which files precede it."""


def record_first_commit() -> bytes:
    """In a rank that started the job, return what a replacement passes to `load_history`."""
    return b""
