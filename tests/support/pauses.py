"""Simulated pauses of the test's process."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest


def pausable(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that makes `time.monotonic` jump by some seconds, as it does for a process that was stopped."""
    monotonic = time.monotonic
    pauses_s: list[float] = []
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + sum(pauses_s))
    return pauses_s.append
