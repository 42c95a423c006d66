"""Continues experiment trackers and log files on a replacement."""

from __future__ import annotations


def install() -> None:
    """Adapt each supported tracker once the script imports it."""


def capture() -> object:
    """Flush the trackers at a commit point and return their state, as plain values."""
    return ()


def restore(state: object) -> None:
    """Continue the runs in `state`. Call it after `sandbox.leave` and the final restore."""
